"""A model's weights: building, loading, saving and hashing them."""
