"""The local-only and pooled models with which a federated model is compared. They have no noise."""
