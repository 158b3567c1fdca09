"""Generalised linear models and survival models with standard errors, fitted from sums. NumPy only."""
