"""Propose `table.typical_sizes`, and compare a site's values with them and with the study's time grid.

The coordinator chooses both, so a deployed site only warns of a difference. A refusal would let the coordinator probe
its values. `fedbucket new` and a local run have all the files, and stop.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise

from fedbucket.protocol.settings import Numeric, Table
from fedbucket.protocol.settings.fields import LARGEST, SMALLEST
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.number_profile import MAX_SCALE_POINTS, NumberProfile, measure_size
from fedbucket.tables.detect.file_section import column_heading
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.schema.value_counts import MIN_PERSONS
from fedbucket.wording import format_compact

_MIN_PROPOSED_ROWS = 100
_MIN_NONZERO_ROWS = 10
OTHER_UNIT_FACTOR = 8
_SKEWED_FACTOR = 30  # for rows with some values of the typical size, which may be a subgroup of a skewed column
OTHER_SIZE = "is typically about"  # follows a column's name in the warning about its size
PERCENT_HINT = "The percent format is a possible cause: 45% is read as 0.45 from a workbook, and as 45 from text"
_LARGEST_FRACTION = 2.0  # 200 %


def propose_typical_sizes(table: Table, sites: Sequence[Checked]) -> dict[str, float]:
    """Return the rounded size of each numeric column that has enough rows and distinct values in the sites' files."""
    sizes = {}
    for name, column in table.columns.items():
        if not isinstance(column, Numeric):
            continue
        profiles = [site.profiles[name] for site in sites if site.profiles]
        # A validated model has its own sizes, with which the new rows must agree.
        size = table.typical_sizes.get(name)
        if size is None and (not table.person or _count_persons(profiles) >= MIN_PERSONS):
            size = _propose_size(profiles)
        if size is not None:
            sizes[name] = size
    return sizes


def _count_persons(profiles: Sequence[NumberProfile]) -> int:
    return len({person for profile in profiles for person in profile.find_persons_with_size()})


def _propose_size(profiles: Sequence[NumberProfile]) -> float | None:
    rows = sum(profile.rows for profile in profiles)
    distinct_values = {value for profile in profiles for value in profile.extremes}
    if rows < _MIN_PROPOSED_ROWS or len(distinct_values) <= MAX_SCALE_POINTS:
        return None
    size = measure_size(profiles, _MIN_NONZERO_ROWS)
    if size is None or not SMALLEST <= size <= LARGEST:
        return None
    power, is_half = divmod(round(2 * math.log10(size)), 2)
    digit = 3 if is_half else 1
    return float(f"{digit}e{power}")


def describe_other_unit(name: str, table: Table, profile: NumberProfile) -> str | None:
    """Return the signs that a site has a numeric column in another unit, as a text that follows the column's name."""
    signs = [_describe_size(name, table, profile), _describe_follow_up(name, table, profile)]
    findings = ", and ".join(sign for sign in signs if sign)
    if not findings:
        return None
    return f"{findings}: if the units differ, declare a `factor` in {column_heading(name)}"


def find_other_unit(name: str, table: Table, profiles: Mapping[str, NumberProfile]) -> dict[str, float]:
    """Return the sizes of two sites that seem to use different units, or of one that differs from the typical size.

    Two sites are compared too, because the typical size can lie between theirs. The result is empty without a finding.
    """
    column = table.columns[name]
    is_risk = name == table.risk_column  # its limits of 0 and 1 show percentages
    if not isinstance(column, Numeric) or column.same_unit or is_risk:
        return {}
    distinct_values = {value for profile in profiles.values() for value in profile.extremes}
    sizes = {site: size for site, profile in profiles.items() if (size := measure_size([profile], _MIN_NONZERO_ROWS))}
    if len(distinct_values) > MAX_SCALE_POINTS:
        for smaller, larger in pairwise(sorted(sizes, key=sizes.__getitem__)):
            if sizes[larger] >= OTHER_UNIT_FACTOR * sizes[smaller]:
                return {smaller: sizes[smaller], larger: sizes[larger]}
    typical = table.typical_sizes.get(name)
    for site, size in sizes.items():
        if typical is not None and _differs_eightfold(size, typical):
            return {site: size, "the study": typical}
    return {}


def may_be_skewed(sizes: Mapping[str, float], profiles: Mapping[str, NumberProfile]) -> bool:
    """Return whether each of two sites has values of the other's size, as with one unit and a skewed column."""
    smaller, larger = sorted(sizes.values())
    magnitudes = [[abs(value) for value in profiles[site].extremes if value] for site in sizes if site in profiles]
    overlap = sum(min(values) <= smaller and larger <= max(values) for values in magnitudes) == 2
    return overlap and larger < _SKEWED_FACTOR * smaller


def may_be_fraction(size: float) -> bool:
    """Return whether a column of this size may hold the percent cells of a workbook."""
    return size <= _LARGEST_FRACTION


def find_smaller_size(name: str, table: Table, profile: NumberProfile) -> float | None:
    """Return the size of a column to score if it is far below the typical one, as in a larger unit of measurement."""
    typical = table.typical_sizes.get(name)
    size = measure_size([profile], _MIN_NONZERO_ROWS)
    if typical is None or size is None or getattr(table.columns[name], "same_unit", False):
        return None
    reaches_typical = max(map(abs, profile.extremes.keys() - profile.find_placeholders())) >= typical
    factor = _SKEWED_FACTOR if reaches_typical else OTHER_UNIT_FACTOR
    return size if size <= typical / factor else None


def format_size(size: float) -> str:
    """Return a size with two significant digits."""
    return format_compact(float(f"{size:.2g}"))


def _differs_eightfold(size: float, typical: float) -> bool:
    return not typical / OTHER_UNIT_FACTOR < size < typical * OTHER_UNIT_FACTOR


def _describe_size(name: str, table: Table, profile: NumberProfile) -> str | None:
    column = table.columns[name]
    typical = table.typical_sizes.get(name)
    size = measure_size([profile], _MIN_NONZERO_ROWS)
    is_confirmed = isinstance(column, Numeric) and column.same_unit
    if typical is None or size is None or is_confirmed or not _differs_eightfold(size, typical):
        return None
    return f"{OTHER_SIZE} {format_size(size)} here, but {format_compact(typical)} in the study"


def _describe_follow_up(name: str, table: Table, profile: NumberProfile) -> str | None:
    if table.survival is None or table.survival.time != name or not profile.rows:
        return None
    grid = table.survival.grid
    real = {grid[-1], *map(parse_number, getattr(table.columns[name], "real_values", ()))}  # such as a day of censoring
    longest = max(profile.extremes.keys() - (set(profile.find_placeholders()) - real))
    if longest > grid[0] or longest == grid[-1]:  # a grid may have a single step
        return None
    return f"ends at {longest:g}, within the first step of the study's time grid (0 to {format_compact(grid[0])})"
