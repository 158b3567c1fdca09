"""Recognise codes of digits, such as postcodes, among the columns that are read as numbers."""

import math
import re
from collections import Counter

from fedbucket.protocol.settings import Numeric, Table
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.value_counts import count_numbers

_CODE_NAME = re.compile(
    r"(?i)(^|[\W_])(zip|plz|postal|postleitzahl|(ms|apr)?drg|icd|cpt|hcpcs|ndc|snomed|sic|naics|nace|isco|fips|mcc)_?\d*$"
    r"|(?<!of[ _])code_?\d*$"
)
_FEWEST_CODES = 8  # that are recognised by their values alone
_FEWEST_DIGITS = 3
_ROWS_PER_CODE = 10
_DENSEST = 0.25  # share of the possible values in their span; a measurement takes most of them
_MOST_ROUND = 0.7  # share of the values that end in 0, 5 or 9, as prices and doses do


def find_numeric_codes(sites: Sites, table: Table) -> dict[str, int]:
    """Return the numeric inputs whose name or values suggest codes, each with its most frequent value."""
    codes = {}
    for name, column in table.features.items():
        if not isinstance(column, Numeric) or column.duration or name in (table.exposure, table.exposure_column):
            continue
        is_named = _CODE_NAME.search(name) is not None
        texts = sites.values(name)
        if not is_named and _ROWS_PER_CODE * max(map(len, texts)) > sum(site.total() for site in texts):
            continue  # saves parsing a measurement's many values
        rows = sum(count_numbers(sites, name), Counter[float]())
        if len(rows) <= 2:
            continue
        if is_named or _are_scattered(rows):
            codes[name] = int(rows.most_common(1)[0][0])
    return codes


def _are_scattered(rows: Counter[float]) -> bool:
    """Return whether the values are integers of one length that repeat often, with irregular gaps between them."""
    if not _FEWEST_CODES <= len(rows) <= rows.total() / _ROWS_PER_CODE:
        return False
    if not all(value > 0 and value.is_integer() for value in rows):
        return False
    values = sorted(map(int, rows))
    if not _FEWEST_DIGITS <= len(str(values[0])) == len(str(values[-1])):
        return False
    if sum(value % 10 in (0, 5, 9) for value in values) > _MOST_ROUND * len(values):
        return False
    central = values[len(values) // 10 : len(values) - len(values) // 10]  # an outlier must not widen the span
    step = math.gcd(*(value - central[0] for value in central))
    return len(central) < _DENSEST * (central[-1] - central[0]) / step
