"""Models that each client trains with its own code, outside fedbucket (`trainer = "external"`)."""
