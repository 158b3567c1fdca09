"""Propose a new study's settings. Commands and forms fill in a typed request, which then builds the `[table]`."""
