"""Code shared by all models for which clients train a task and the parent averages the weights."""
