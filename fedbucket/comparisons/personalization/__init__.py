"""Adapt a federated model to one site's rows."""
