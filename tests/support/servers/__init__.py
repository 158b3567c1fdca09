"""Emulators, databases and other local servers."""
