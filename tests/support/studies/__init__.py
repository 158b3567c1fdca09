"""Consortia and their studies."""
