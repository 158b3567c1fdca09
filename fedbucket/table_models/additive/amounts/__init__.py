"""Targets that are amounts, such as costs or counts, which are fitted with the log link."""
