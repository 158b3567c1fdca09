"""Private training of PyTorch models, which bounds each example's contribution to an update."""
