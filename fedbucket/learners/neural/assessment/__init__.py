"""The quality of a PyTorch model: scores, baselines and personalization."""
