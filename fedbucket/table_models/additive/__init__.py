"""An additive model: one curve per column, fitted by Newton steps on bounded sums. NumPy only."""
