"""Shared code of the kinds of model that are fitted from bounded sums."""
