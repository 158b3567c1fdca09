"""Adapt a trained model to one site, by recalibration and cross-validated fine-tuning."""
