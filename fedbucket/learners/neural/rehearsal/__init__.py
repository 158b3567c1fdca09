"""A script's model on one machine: its measures, its baselines, and the sites that `fedbucket.simulate` runs."""
