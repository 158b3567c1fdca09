"""Export a site's table from its own database, for `fedbucket extract`. This package is not used during a round."""
