"""Tell from a group's life table whether its follow-up ends before a time of the grid.

A row that is censored on day 400 adds 2/3 to the exits at day 300, and 1/3 to those at day 600 (see `life_table`). So
exits at a time do not show that anyone was followed that long. Only later events and later exits do. Without them, many
exits at an interval's start show that follow-up ends well within the interval.
"""

import math

import numpy as np

from fedbucket.tables.rows.encoding import Floats

NO_ROWS = 1e-9  # a count up to this is rounding error, and means no rows
_LATER_ROWS_SDS = 3.0  # standard deviations of noise that the rows after a time must exceed
_EARLY_EXITS_SDS = 2.0
_TOLERATED_SHARE = 0.1  # of the remaining rows, or equivalently of an interval's length
# If rows leave at a steady pace up to an interval's end, its start has at most 2/3 of the remaining exits.
_MAX_STEADY_SHARE = 0.75
_ABRUPT_RISE = 10  # of the exits, from one time of the grid to the next


def ends_within(counts: Floats, interval: int, noise_sd: float) -> bool:
    """Return whether follow-up seems to end well before the end of an interval.

    Args:
        counts: one group's events in each of k intervals, followed by its exits at the k + 1 times from 0 on.
    """
    events, exits = np.split(counts, [len(counts) // 2])
    later = np.concatenate([events[interval + 1 :], exits[interval + 2 :]])
    in_next_interval = np.concatenate([events[interval + 1 : interval + 2], exits[interval + 2 : interval + 3]])
    if _has_rows(later, noise_sd) or _has_rows(in_next_interval, noise_sd):
        return False
    at_start = exits[interval]
    remaining = at_start + exits[interval + 1]
    margin = max(NO_ROWS, _EARLY_EXITS_SDS * noise_sd)
    if at_start > _MAX_STEADY_SHARE * remaining + margin:
        return True

    # Allow for as many dropouts as in the interval before. The exits at time 0 cover only half an interval.
    dropouts = max(exits[interval - 1], 0.0) if interval else 0.0
    if interval == 1:
        dropouts *= 2
    is_last = interval == len(events) - 1
    if is_last:  # its exits include all rows that were followed longer, so only an abrupt rise shows an end
        dropouts *= _ABRUPT_RISE
    return bool(at_start > dropouts + _TOLERATED_SHARE * remaining + margin)


def _has_rows(cells: Floats, noise_sd: float) -> bool:
    return bool(cells.sum() > max(NO_ROWS, _LATER_ROWS_SDS * noise_sd * math.sqrt(len(cells))))
