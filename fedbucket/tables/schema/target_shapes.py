"""Choose defaults for a new prediction study from the distribution of its target in the sample files.

The rarer of two classes is probably the *event*, whose risk the model predicts. An *amount* is a non-negative target
such as a cost, and may suit the log link, with which effects multiply.

The argument `by_site` has each site's number of rows with each value of the target. `counts.words` has the number of
rows with each value too, but is keyed by the value's text, such as "3".
"""

import math
from collections import Counter
from collections.abc import Sequence

import numpy as np

from fedbucket.tables.schema.value_counts import ValueCounts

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
