"""Training scripts in PyTorch, JAX and Keras that take part in a study through `fedbucket.connect`."""
