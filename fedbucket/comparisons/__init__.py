"""Baselines, personalised models and rehearsals: work with models outside a study's rounds. Nothing is uploaded."""
