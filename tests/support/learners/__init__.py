"""Data and checks for table models."""
