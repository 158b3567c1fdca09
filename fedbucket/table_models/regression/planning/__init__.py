"""Proposal of a regression or survival study, and the forecast of its precision."""
