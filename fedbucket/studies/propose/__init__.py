"""Preparing a study from a draft, and starting it or proposing it to a consortium."""
