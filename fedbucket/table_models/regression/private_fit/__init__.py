"""Regression under differential privacy: clipped sums, Newton steps and confidence intervals."""
