"""What the values of a prediction's target suggest: a count, an amount, or which class is the event."""

import math
import re
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from fedbucket.tables.formats.cells import cell_to_number
from fedbucket.tables.schema.value_counts import ValueCounts

_CLASS_NAME = re.compile(r"(?i)(^|[\W_])(stage|grade|class|digit|category|type|ecog)$")
_LARGEST_COUNT = 50  # beside a few small integers, a larger one is a code such as 99
_TAIL_SHARE = 0.04  # at most this share of the rows has the last of a count's consecutive values
_MIN_TAIL_VALUES = 3  # a count has at least this many values from its peak on
_STRAY_SHARE = 0.01  # at most this share of the rows lies beyond a gap in a count's values
_MAX_PLATEAU = 0.6  # a count's second-last value has at most this share of the peak's frequency
_RARE_EVENT = 1 / 3  # of two classes, one with a smaller share of the rows is taken as the event
_SKEWNESS_THRESHOLD = 1.0  # the least skewness that suggests the log link; an exponential distribution has 2
_VARIATION_THRESHOLD = 0.6  # standard deviation over mean; below it, multiplicative and additive effects hardly differ
_REFUND_SHARE = 0.05  # negative amounts may make up this share of the rows, and of the positive total
# An amount above this multiple of the mean positive amount is an outlier. It is far above any cap that a private sum
# can afford.
_OUTLIER_FACTOR = 50
_OUTLIER_SHARE = 0.1  # outliers get a warning if they hold more than this share of the total
_SITE_FACTOR = 1.7  # a larger ratio between two sites' means suggests the log link
_MIN_SITE_ROWS = 30


def is_count(name: str, counts: ValueCounts) -> bool:
    """Return whether a column has consecutive integers from 0, whose frequencies fall away in a tail."""
    rows = {cell_to_number(text): count for text, count in counts.words.items()}
    if _CLASS_NAME.search(name) or not all(0 <= value <= _LARGEST_COUNT and value.is_integer() for value in rows):
        return False
    frequencies = []
    for value in range(_LARGEST_COUNT + 1):
        if value not in rows:
            break
        frequencies.append(rows[value])
    total = counts.words.total()
    if sum(frequencies) < (1 - _STRAY_SHARE) * total:
        return False
    # A count with excess zeros has a second peak, so also test the frequencies without the zeros.
    return _falls_away(frequencies, total) or _falls_away([0, *frequencies[1:]], total)


def _falls_away(frequencies: Sequence[int], total: int) -> bool:
    """Return whether the frequencies fall from their peak to a small share of `total` rows."""
    tail = frequencies[int(np.argmax(frequencies)) :]
    if len(tail) < _MIN_TAIL_VALUES or tail[-1] > _TAIL_SHARE * total:
        return False
    if tail[-2] > _MAX_PLATEAU * tail[0]:  # not a tail, but classes of similar size followed by one rare class
        return False
    # A rise within three Poisson standard errors is chance. The last value is exempt, as it may stand for "or more".
    return all(later <= earlier + 3 * math.sqrt(earlier + later) for earlier, later in pairwise(tail[:-1]))


def find_rare_class(levels: Sequence[str], counts: ValueCounts) -> str | None:
    """Return the class that has under a third of the rows; None if neither does, or if there are not two classes."""
    if len(levels) != 2:
        return None
    total = sum(counts.words[level] for level in levels)
    for level in levels:
        if counts.words[level] < _RARE_EVENT * total:
            return level
    return None


def explain_log_link(by_site: Sequence[Counter[float]]) -> str | None:
    """Return why a target that is never negative suits the log link, as a phrase; None if it does not.

    Args:
        by_site: each site's number of rows with each value.
    """
    pooled = sum(by_site, Counter[float]())
    values = np.array(list(pooled)) / max(pooled)
    rows = np.array(list(pooled.values()))
    mean = np.average(values, weights=rows)
    deviation = math.sqrt(np.average((values - mean) ** 2, weights=rows))
    third_moment = np.average((values - mean) ** 3, weights=rows)
    varies_widely = deviation > _VARIATION_THRESHOLD * mean
    is_skewed = third_moment > _SKEWNESS_THRESHOLD * deviation**3  # skewness = third moment / deviation³
    if varies_widely and is_skewed:
        return "is skewed"
    large_sites = [site for site in by_site if site.total() >= _MIN_SITE_ROWS]
    means = [np.average(list(site), weights=list(site.values())) for site in large_sites]
    if means and max(means) > _SITE_FACTOR * min(means):
        return "differs between sites by a factor"
    return None


def is_amount_with_refunds(by_site: Sequence[Counter[float]]) -> bool:
    """Return whether a target would suit the log link but for a few negative values, which change its total little."""
    pooled = sum(by_site, Counter[float]())
    negative = Counter({value: rows for value, rows in pooled.items() if value < 0})
    if not 0 < negative.total() <= _REFUND_SHARE * pooled.total():
        return False
    refunded = -sum(value * rows for value, rows in negative.items())
    paid = sum(value * rows for value, rows in pooled.items() if value > 0)
    if refunded > _REFUND_SHARE * paid:
        return False
    return explain_log_link([site - negative for site in by_site]) is not None


def has_dominant_outliers(by_site: Sequence[Counter[float]]) -> bool:
    """Return whether a few huge amounts hold much of the total."""
    pooled = sum(by_site, Counter[float]())
    positive = Counter({value: rows for value, rows in pooled.items() if value > 0})
    if not positive:
        return False
    total = sum(value * rows for value, rows in positive.items())
    threshold = _OUTLIER_FACTOR * total / positive.total()
    outlying = sum(value * rows for value, rows in positive.items() if value > threshold)
    return outlying > _OUTLIER_SHARE * total
