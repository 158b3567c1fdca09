"""NumPy tasks: models whose own code trains named arrays. Nothing here imports torch."""
