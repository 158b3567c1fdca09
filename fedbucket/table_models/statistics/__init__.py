"""Descriptive statistics of a table under differential privacy."""
