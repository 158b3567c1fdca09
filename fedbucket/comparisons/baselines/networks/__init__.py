"""Training without privacy, for the local-only and pooled models."""
