"""Recognise numeric columns that hold codes, such as postcodes, so that a study's proposal can warn about them."""

import math
import re
from collections import Counter

from fedbucket.protocol.settings import Numeric, Table
from fedbucket.tables.detect.counting import pool_counts
from fedbucket.tables.formats.cells import is_identifier_name
from fedbucket.tables.schema.code_systems import names_code_system
from fedbucket.tables.schema.persons import names_person
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.value_counts import count_numbers

_CODE_NAME = re.compile(r"(?i)(?<!of[ _])code_?\d*$")  # "ward_code", but not "lines_of_code"
_GROUP_NAME = re.compile(
    r"(?i)(.*[\W_])?(state|region|zone|district|county|country|city|site|cent(er|re)|inst|institution|hospital|clinic"
    r"|location|village|ward|school|firm|sector|industry|occupation|department|type|class|category|group|cluster|label|id)"
)
_MIN_CODES = 8  # fewer distinct values are taken for codes only if the column's name says so
_MIN_DIGITS = 3
_ROWS_PER_CODE = 10  # unless the column's name suggests codes, each value needs this many rows on average
_MAX_DENSITY = 0.25  # codes use less than this share of the possible values in their range; measurements use most
_MAX_ROUND_SHARE = 0.7  # if a larger share of the values ends in 0, 5 or 9, they are probably prices or doses


def names_codes(column: str) -> bool:
    """Return whether a column's name suggests that its numbers stand for persons, places or other groups."""
    is_identifier = names_person(column) or is_identifier_name(column)
    return (
        is_identifier or names_code_system(column) or bool(_CODE_NAME.search(column) or _GROUP_NAME.fullmatch(column))
    )


def find_numeric_codes(sites: Sites, table: Table) -> dict[str, str]:
    """Return the numeric inputs whose name or values suggest codes, each with its most frequent level."""
    codes = {}
    for name, column in table.features.items():
        is_exposure = name in (table.exposure, table.exposure_column)  # of a regression, or of a prediction model
        if not isinstance(column, Numeric) or column.duration or is_exposure:
            continue
        has_code_name = names_code_system(name) or _CODE_NAME.search(name) is not None
        texts_by_site = sites.values(name)
        most_distinct_at_one_site = max(len(texts) for texts in texts_by_site)
        total_rows = sum(texts.total() for texts in texts_by_site)
        if not has_code_name and _ROWS_PER_CODE * most_distinct_at_one_site > total_rows:
            continue  # the values repeat too rarely for codes, so they need not be parsed
        rows_by_value = pool_counts(count_numbers(sites, name))
        if len(rows_by_value) <= 2:  # two values give the same model as numbers and as categories
            continue
        if has_code_name or _look_like_codes(rows_by_value):
            codes[name] = find_most_frequent_level(sites, name)
    return codes


def find_most_frequent_level(sites: Sites, name: str) -> str:
    """Return a column's most frequent value, spelled as it would be in a category."""
    rows_by_level = Counter[str]()
    for texts, level_by_text in zip(sites.values(name), sites.spell_levels(name), strict=True):
        for text, rows in texts.items():
            rows_by_level[level_by_text[text]] += rows
    del rows_by_level[""]  # missing values
    level, _ = rows_by_level.most_common(1)[0]
    return level


def _look_like_codes(rows_by_value: Counter[float]) -> bool:
    """Return whether the values are integers with equally many digits that repeat often and have irregular gaps."""
    distinct = len(rows_by_value)
    repeats_often = distinct <= rows_by_value.total() / _ROWS_PER_CODE
    if distinct < _MIN_CODES or not repeats_often:
        return False
    are_positive_integers = all(value > 0 and value.is_integer() for value in rows_by_value)
    if not are_positive_integers:
        return False
    values = sorted(map(int, rows_by_value))
    digits = len(str(values[0]))
    if digits < _MIN_DIGITS or len(str(values[-1])) != digits:
        return False
    round_values = [value for value in values if value % 10 in (0, 5, 9)]
    if len(round_values) > _MAX_ROUND_SHARE * len(values):
        return False
    tenth = len(values) // 10
    central = values[tenth : len(values) - tenth]  # an outlier must not widen the range
    step = math.gcd(*(value - central[0] for value in central))  # a measurement may use only every k-th integer
    span = central[-1] - central[0]
    # The range has room for about span / step values. Codes take up only a small share of them.
    return len(central) < _MAX_DENSITY * span / step
