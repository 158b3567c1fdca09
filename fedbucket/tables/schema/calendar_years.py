"""The range and the column names that identify calendar years among numeric columns."""

import re

FIRST_YEAR = 1800
LAST_YEAR = 2200  # a later date is a placeholder, or was misread
YEAR_NAME = re.compile(r"(?i)(year|yr)(?![a-z])")
