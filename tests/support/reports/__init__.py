"""Recorded runs to report on."""
