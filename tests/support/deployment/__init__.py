"""Packaged and running parties."""
