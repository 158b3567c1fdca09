"""Validation studies: how well given predictions match the outcomes, overall, by site and by group."""
