"""Empirical tests of what one round reveals, with or without secure aggregation: `fedbucket privacy audit`."""
