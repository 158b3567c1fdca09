"""The sites and examples that `fedbucket.simulate` runs on one machine."""
