"""Proposal of a study's columns from sample files or data frames, and the split of one table into sites."""
