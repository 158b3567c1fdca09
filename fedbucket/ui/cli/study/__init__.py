"""The commands that create, check and run a study."""
