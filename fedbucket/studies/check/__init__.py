"""Checks of a site's data and task before training: `fedbucket check`."""
