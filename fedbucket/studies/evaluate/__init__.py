"""Evaluation and personalization of a trained model at one site."""
