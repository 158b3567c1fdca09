"""One client's private round, divided among the ranks of torchrun."""
