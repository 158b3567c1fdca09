"""Handwritten digits among ten clients, one of which sends poisoned updates."""
