"""Choose defaults for a new prediction study from the distribution of its target in the sample files.

Small integers may be a count instead of classes. The rarer of two classes is probably the *event*, whose risk the model
predicts. An *amount* is a non-negative target such as a cost, and may suit the log link, with which effects multiply.

The argument `by_site` has each site's number of rows with each value of the target. `counts.words` has the number of
rows with each value too, but is keyed by the value's text, such as "3".
"""

import math
import re
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from fedbucket.tables.formats.cells import cell_to_number
from fedbucket.tables.schema.value_counts import ValueCounts

_WORD_START = r"(^|[\W_])"
_CLASS_WORD = "stage|grade|class|digit|category|type|ecog"
_CLASS_NAME = re.compile(f"(?i){_WORD_START}({_CLASS_WORD})$")  # such as tumour_stage, but not postage
_LARGEST_COUNT = 50  # a larger value is probably a code, such as 99 for "unknown", so its column is not a count

# A count has the values 0 to k without a gap. Its *tail* is the values from the most frequent one, the mode, up to k.
_TAIL_SHARE = 0.04  # at most this share of the rows has the value k
_MIN_TAIL_VALUES = 3  # the minimum number of values in the tail
_STRAY_SHARE = 0.01  # at most this share of the rows lies above the first gap in a count's values
_MAX_PLATEAU = 0.6  # the frequency of k - 1 is at most this fraction of the mode's frequency

_RARE_EVENT = 1 / 3  # of two classes, a class with less than this share of the rows is taken as the event
_SKEWNESS_THRESHOLD = 1.0  # a greater skewness suggests the log link; an exponential distribution has 2
_VARIATION_THRESHOLD = 0.6  # standard deviation over mean; below it, multiplicative and additive effects hardly differ
_REFUND_SHARE = 0.05  # negative amounts may make up this share of the rows, and of the positive total
_PRIVATE_REFUND_SHARE = 0.15  # with DP, counting refunds as 0 distorts the total less than the identity link does
# An amount above this multiple of the mean positive amount is an outlier. With DP, amounts are clipped far below that,
# because the noise grows with the clipping bound.
_OUTLIER_FACTOR = 50
_SITE_FACTOR = 1.7  # a larger ratio between two sites' means suggests the log link
_MIN_SITE_ROWS = 30  # the means of smaller sites are not compared


def is_count(name: str, counts: ValueCounts) -> bool:
    """Return whether a column looks like a count: integers 0 to k, whose frequencies decline after their mode."""
    rows_by_value = {cell_to_number(text): rows for text, rows in counts.words.items()}
    if _CLASS_NAME.search(name):
        return False
    are_small_integers = all(0 <= value <= _LARGEST_COUNT and value.is_integer() for value in rows_by_value)
    if not are_small_integers:
        return False
    frequencies = []  # of the values 0, 1, 2, …, up to the first gap
    for value in range(_LARGEST_COUNT + 1):
        if value not in rows_by_value:
            break
        frequencies.append(rows_by_value[value])
    total = counts.words.total()
    if sum(frequencies) < (1 - _STRAY_SHARE) * total:
        return False
    # A count with excess zeros has a second peak, so also test the frequencies without the zeros.
    without_zeros = [0, *frequencies[1:]]
    return _has_declining_tail(frequencies, total) or _has_declining_tail(without_zeros, total)


def _has_declining_tail(frequencies: Sequence[int], total: int) -> bool:
    """Return whether the frequencies fall from their peak to a small share of `total` rows."""
    mode = int(np.argmax(frequencies))
    tail = frequencies[mode:]
    if len(tail) < _MIN_TAIL_VALUES:
        return False
    peak, *_, next_to_last, last = tail
    if last > _TAIL_SHARE * total:
        return False
    if next_to_last > _MAX_PLATEAU * peak:  # not a tail, but classes of similar size followed by one rare class
        return False
    # Allow a rise of up to three standard errors: the difference of two Poisson counts has their sum as its variance.
    # The last value is exempt, as it may stand for "k or more".
    for earlier, later in pairwise(tail[:-1]):
        standard_error = math.sqrt(earlier + later)
        tolerated_rise = 3 * standard_error
        if later > earlier + tolerated_rise:
            return False
    return True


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
    """Return why a target that is never negative suits the log link, as a phrase; None if it does not."""
    pooled = sum(by_site, Counter[float]())
    values = np.array(list(pooled)) / max(pooled)  # scaling to [0, 1] changes neither variation nor skewness
    rows = np.array(list(pooled.values()))
    mean = np.average(values, weights=rows)
    deviation = math.sqrt(np.average((values - mean) ** 2, weights=rows))
    third_moment = np.average((values - mean) ** 3, weights=rows)
    varies_widely = deviation > _VARIATION_THRESHOLD * mean
    is_skewed = third_moment > _SKEWNESS_THRESHOLD * deviation**3  # skewness = third moment / deviation³
    if varies_widely and is_skewed:
        return "is skewed"
    large_sites = [site for site in by_site if site.total() >= _MIN_SITE_ROWS]
    means = []
    for site in large_sites:
        site_values = list(site.keys())
        site_rows = list(site.values())
        means.append(np.average(site_values, weights=site_rows))
    if means and max(means) > _SITE_FACTOR * min(means):
        return "differs between sites by a factor"
    return None


def is_amount_with_refunds(by_site: Sequence[Counter[float]], *, is_private: bool) -> bool:
    """Return whether a target suits the log link, except for a few negative values that hardly change its total."""
    pooled = sum(by_site, Counter[float]())
    largest_share = _PRIVATE_REFUND_SHARE if is_private else _REFUND_SHARE
    negative = Counter({value: rows for value, rows in pooled.items() if value < 0})
    if not 0 < negative.total() <= largest_share * pooled.total():
        return False
    refunded = -sum(value * rows for value, rows in negative.items())
    paid = sum(value * rows for value, rows in pooled.items() if value > 0)
    if refunded > largest_share * paid:
        return False
    without_refunds = []
    for site in by_site:
        non_negative = {value: rows for value, rows in site.items() if value >= 0 and rows > 0}
        without_refunds.append(Counter(non_negative))
    return explain_log_link(without_refunds) is not None


def measure_outlier_share(by_site: Sequence[Counter[float]]) -> float:
    """Return the share of the total that a few huge amounts hold."""
    pooled = sum(by_site, Counter[float]())
    positive = Counter({value: rows for value, rows in pooled.items() if value > 0})
    if not positive:
        return 0.0
    total = sum(value * rows for value, rows in positive.items())
    num_rows = positive.total()
    threshold = _OUTLIER_FACTOR * total / num_rows  # a multiple of the mean positive amount
    outlying = sum(value * rows for value, rows in positive.items() if value > threshold)
    return outlying / total
