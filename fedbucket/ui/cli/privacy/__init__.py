"""The commands of `fedbucket privacy`."""
