"""The recipes of CONTRIBUTING, performed."""
