"""Find a column whose dates read both day first and month first, and whose order the site has not declared.

Such a column follows the study's `format`, which was taken from another site's file.
"""

import math
from collections.abc import Collection
from datetime import date

from fedbucket.protocol.settings import Date
from fedbucket.tables.detect.detection import DAY_FIRST, MONTH_FIRST, Detection
from fedbucket.tables.detect.file_section import column_heading, toml_value
from fedbucket.tables.formats.normalising import parse_day


def describe_assumed_order(name: str, column: Date, detection: Detection) -> str | None:
    """Return a text that follows the column's name, unless the declaration or the dates confirm the order."""
    if detection.date_format(name) or name in detection.ambiguous:
        return None
    readings = _read_both_ways(detection.survey.present(name), column.format)
    if not readings:
        return None
    assumed_days = {assumed.day for assumed, _ in readings.values()}
    swapped_days = {swapped.day for _, swapped in readings.values()}
    if len(assumed_days) == 1 and len(swapped_days) > 1:  # monthly data, which fall on the same day of each month
        return None
    text, (assumed, swapped) = next(iter(readings.items()))
    return (
        f"has dates that read both day first and month first, and {text!r} is taken for {assumed}, not {swapped}: "
        f"declare `date_format = {toml_value(DAY_FIRST)}` or `{toml_value(MONTH_FIRST)}` in {column_heading(name)}"
    )


def _read_both_ways(texts: Collection[str], form: str | None) -> dict[str, tuple[date, date]]:
    """Return the assumed and the swapped date of each text that has two; empty if any text proves the order."""
    readings = {}
    for text in texts:
        assumed = parse_day(text, form)
        candidates = {parse_day(text, DAY_FIRST), parse_day(text, MONTH_FIRST)}
        if math.isnan(assumed) or assumed not in candidates:
            continue
        for swapped in candidates - {assumed}:
            if math.isnan(swapped):
                return {}
            readings[text] = (date.fromordinal(int(assumed)), date.fromordinal(int(swapped)))
    return readings
