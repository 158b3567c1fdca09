"""The recipes of the developer's guide, performed."""
