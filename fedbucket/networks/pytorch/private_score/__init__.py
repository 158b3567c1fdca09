"""A site's part of the scoring rounds of `metrics.private_score`, for a PyTorch model."""
