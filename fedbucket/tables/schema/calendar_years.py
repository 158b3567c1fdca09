"""Recognise calendar years among the columns that are read as numbers."""

import re

FIRST_YEAR = 1800
LAST_YEAR = 2200  # a later date is a placeholder, or was misread
YEAR_NAME = re.compile(r"(?i)(year|yr)(?![a-z])")
