"""NumPy tasks."""
