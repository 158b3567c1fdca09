"""Checks of a site's table against a study's columns, before the site takes part."""
