"""The Python API. `fedbucket/__init__.py` gives its public names."""
