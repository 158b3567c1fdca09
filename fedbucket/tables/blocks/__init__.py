"""A table beyond memory, as encoded blocks on disk."""
