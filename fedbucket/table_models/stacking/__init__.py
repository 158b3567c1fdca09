"""A site's local-only models, and their *stack*: a weighted sum with a federated model.

Nothing here leaves the site.
"""
