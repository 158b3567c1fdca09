"""A site's local-only models, and their weighted sum (*stack*) with a federated model. Nothing here leaves the site."""
