"""Models whose sites upload trained weights: PyTorch and NumPy tasks, and the sites' own scripts."""
