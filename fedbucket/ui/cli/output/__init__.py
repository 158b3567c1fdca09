"""The commands that report, compare, export and use a study's results."""
