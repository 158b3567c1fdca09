"""PyTorch tasks and checks of their gradients."""
