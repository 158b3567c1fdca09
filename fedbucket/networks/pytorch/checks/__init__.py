"""The preflight checks of a PyTorch task, its model and its data."""
