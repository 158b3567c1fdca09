"""Shared code for the models that are fitted from *bounded sums*, to which each row adds a vector of limited norm."""
