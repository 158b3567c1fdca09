"""Harrell's concordance of predicted risks with times to an event."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.tables.rows.encoding import Floats


def count_concordant(risks: Floats, times: Floats, events: NDArray[Any]) -> tuple[float, float, float]:
    """Return the number of concordant pairs, the number of comparable pairs, and a scaled variance.

    A pair is concordant if the row with the earlier event has the higher risk. A tie in risk counts half. The scaled
    variance is Var(concordance) × pairs², estimated by the infinitesimal jackknife.
    """
    order = np.lexsort((events == 0, times))  # by time; among equal times, events come before censored rows
    risks = risks[order]
    times = times[order]
    is_event = events[order] != 0
    # An event is comparable with every row that has a later time, or is censored at the same time. In this order,
    # those rows start at the index `first_comparable`.
    first_at_time = np.searchsorted(times, times)  # for each row, the index of the first row with the same time
    events_at_time = np.bincount(first_at_time, weights=is_event)[first_at_time]  # the events at each row's time
    first_comparable = first_at_time + events_at_time

    # Each pair is counted for both of its rows.
    concordant = np.zeros(len(risks))
    pairs = np.zeros(len(risks))
    for row in np.flatnonzero(is_event).tolist():
        start = int(first_comparable[row])
        risk_differences = risks[row] - risks[start:]
        wins = (1 + np.sign(risk_differences)) / 2  # 1 if concordant, 0.5 if tied, and otherwise 0
        concordant[start:] += wins
        pairs[start:] += 1
        concordant[row] += wins.sum()
        pairs[row] += len(wins)
    if not pairs.any():
        return 0.0, 0.0, 0.0
    overall_concordance = concordant.sum() / pairs.sum()
    # Each row's concordant pairs, minus the number that the overall concordance predicts for it.
    influences = concordant - overall_concordance * pairs
    # Halve the counts, which include each pair twice.
    return float(concordant.sum() / 2), float(pairs.sum() / 2), float(np.square(influences).sum())
