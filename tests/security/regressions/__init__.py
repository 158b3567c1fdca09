"""Regression cases for past violations of a guarantee.

`python -m tests.security.regressions.NAME` runs one case, and prints a JSON object with these fields:
    claimed: the bound that the guarantee states.
    seen: the measured value, which must not exceed that bound.
    control: the same measurement without the protection, which shows that the case can detect a violation.
    refused_by: the name of the error by which fedbucket refused to continue, if any.
"""
