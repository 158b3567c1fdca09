"""Gradient-boosted trees from exact sums, in NumPy."""
