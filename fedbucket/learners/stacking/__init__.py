"""What a site can fit on its own table, and the stack of that with a federated model. Nothing here leaves the site."""
