"""A site's local-only models, and their stack with a federated model. Nothing here leaves the site."""
