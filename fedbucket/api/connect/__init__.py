"""The client API for a user's own training loop: `fedbucket.connect`, `client fetch` and `client submit`."""
