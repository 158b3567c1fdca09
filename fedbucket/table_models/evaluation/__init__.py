"""Evaluate a regression's predictions, and present a table model's quality and effects."""
