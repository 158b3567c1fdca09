"""Evaluate a model: its predictions, its loss, and the metrics that suit its outputs and targets."""
