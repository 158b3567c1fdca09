"""Trained models: loading, prediction and export."""
