"""Recipes that prepare common kinds of data for a study. Copy the one that you need into your script or task."""
