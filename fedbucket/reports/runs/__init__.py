"""Recorded runs: their folders, journals, live view and export to experiment trackers."""
