"""Harrell's concordance of predicted risks with times to an event."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.tables.rows.encoding import Floats


def count_concordant(risks: Floats, times: Floats, events: NDArray[Any]) -> tuple[float, float, float]:
    """Return the number of concordant pairs, the number of comparable pairs, and a scaled variance.

    A pair is concordant if the row with the earlier event has the higher risk. A tie in risk counts half. The scaled
    variance is Var(concordance) × pairs², estimated by the infinitesimal jackknife. The count takes n log n steps.
    """
    order = np.lexsort((events == 0, times))  # by time; among equal times, events come before censored rows
    risks = risks[order]
    times = times[order]
    is_event = events[order] != 0
    # An event is comparable with every row that has a later time, or is censored at the same time. In this order,
    # those rows start at the index `first_comparable`.
    first_at_time = np.searchsorted(times, times)  # for each row, the index of the first row with the same time
    events_at_time = np.bincount(first_at_time, weights=is_event)[first_at_time]  # the events at each row's time
    first_comparable = (first_at_time + events_at_time)[is_event].astype(np.intp)  # by event, in ascending order
    if np.isnan(risks).any():
        return np.nan, float((len(risks) - first_comparable).sum()), np.nan
    _, ranks = np.unique(risks, return_inverse=True)

    # Each pair is counted for both of its rows. First, compare every row with the events before it.
    earlier_events = np.searchsorted(first_comparable, np.arange(len(risks)), side="right")
    pairs = earlier_events.astype(np.float64)
    concordant = earlier_events - _count_lower(ranks[is_event], earlier_events, ranks)
    # Then compare every event with the rows after it, which are a prefix of the reversed rows.
    later_rows = len(risks) - first_comparable
    pairs[is_event] += later_rows
    concordant[is_event] += _count_lower(ranks[::-1], later_rows, ranks[is_event])
    if not pairs.any():
        return 0.0, 0.0, 0.0
    overall_concordance = concordant.sum() / pairs.sum()
    # Each row's concordant pairs, minus the number that the overall concordance predicts for it.
    influences = concordant - overall_concordance * pairs
    # Halve the counts, which include each pair twice.
    return float(concordant.sum() / 2), float(pairs.sum() / 2), float(np.square(influences).sum())


def _count_lower(ranks: NDArray[np.intp], lengths: NDArray[np.intp], bounds: NDArray[np.intp]) -> Floats:
    """Count, for each query i, the elements of `ranks[:lengths[i]]` below `bounds[i]`. An equal element counts half.

    This is a wavelet matrix. The ranks are partitioned stably by each bit, from the highest. The elements of a query
    that agree with its bound in all bits so far then stay in one slice, from `starts` to `ends`.
    """
    starts = np.zeros_like(lengths)
    ends = lengths
    lower = np.zeros(len(bounds))
    highest_rank = int(max(ranks.max(initial=0), bounds.max(initial=0)))
    for bit in reversed(range(highest_rank.bit_length())):
        is_zero = (ranks >> bit) & 1 == 0
        bound_has_one = (bounds >> bit) & 1 == 1
        zeros_before = np.append(0, np.cumsum(is_zero))
        all_zeros = zeros_before[-1]
        zero_starts = zeros_before[starts]
        zero_ends = zeros_before[ends]
        lower += np.where(bound_has_one, zero_ends - zero_starts, 0)
        ranks = np.concatenate([ranks[is_zero], ranks[~is_zero]])
        starts = np.where(bound_has_one, all_zeros + starts - zero_starts, zero_starts)
        ends = np.where(bound_has_one, all_zeros + ends - zero_ends, zero_ends)
    ties = ends - starts
    return lower + ties / 2
