"""95 % intervals that hold with few events or none, for counts with or without privacy noise."""

import math

import numpy as np

from fedbucket.learners.results.intervals import (
    MIN_CLARITY,
    Estimate,
    Z,
    estimate_from_bounds,
    estimate_from_sd,
    find_selection_factor,
)

FEW_EVENTS = 100  # a smaller count without noise gets Poisson's exact limits
_FEW_EVENTS_FOR_AUC = 50  # with fewer rows of the rarer outcome, `widen_auc` widens an AUC's interval
_MIN_WILSON_COUNT = 3.5  # for a smaller count, Wilson's limit is too close to the estimate
_MIN_DISPERSION = 0.1  # the floor of a count's variance-to-mean ratio; it applies if nearly all rows have an event
_NO_EVENTS = 1e-6  # a count up to this is treated as 0
# A ratio is withheld if the lower limit of the expected events is below this share of their estimate.
_MIN_LOWER_LIMIT_SHARE = 0.1
_SMALLEST_DIVISOR = 1e-100  # keeps that threshold above 0 even if no event is expected
_SERIES_TERMS = 400  # terms of the incomplete gamma function's series, enough for `FEW_EVENTS`
_BISECTIONS = 36


def find_poisson_limits(events: float) -> tuple[float, float]:
    """Return the exact limits of a Poisson mean (Garwood, 1936), for a count up to about `FEW_EVENTS`.

    Example:
        find_poisson_limits(4) is about (1.09, 10.24)
    """
    low = _find_gamma_quantile(events, 0.025) if events > _NO_EVENTS else 0.0
    high = _find_gamma_quantile(events + 1, 0.975)
    return low, high


def estimate_share(counted: Estimate, others: Estimate) -> Estimate | None:
    """Return counted / (counted + others) with Wilson's interval.

    Returns None if there are no rows, or if the noise makes their number indistinguishable from 0.

    The `error` of each argument is its independent privacy noise, whose variance is added to the binomial variance. If
    either count is three or less, Poisson's limit is used on that side (Brown, Cai and DasGupta, 2001).
    """
    rows = counted.value + others.value
    noise_sd = math.hypot(counted.error, others.error)
    rounds_to_zero = rows < 0.5
    is_lost_in_noise = rows <= MIN_CLARITY * noise_sd  # `MIN_CLARITY` is a z-score
    if rounds_to_zero or is_lost_in_noise:
        return None
    # The check above favours cases in which noise has raised `rows`. Widen the interval to allow for that selection.
    selection_factor = find_selection_factor(rows / noise_sd) if noise_sd else 1.0
    hits_variance = (selection_factor * counted.error) ** 2
    rows_variance = (selection_factor * noise_sd) ** 2
    hits = min(max(counted.value, 0.0), rows)  # noise can make either count negative

    # The limits are the roots in p of
    # (hits − p·rows)² = Z² (p(1 − p)·rows + (1 − p)²·hits_variance + p²·(rows_variance − hits_variance)).
    # Rearranged, that is a·p² − 2b·p + c = 0.
    a = rows**2 + Z**2 * (rows - rows_variance)
    b = hits * rows + Z**2 * (rows / 2 - hits_variance)
    c = hits**2 - Z**2 * hits_variance
    centre = b / a
    half_width = math.sqrt(max(centre**2 - c / a, 0.0))
    low = centre - half_width
    high = centre + half_width

    if hits < _MIN_WILSON_COUNT:
        fewest_hits, _ = find_poisson_limits(hits)
        low = min(low, fewest_hits / rows)
    if rows - hits < _MIN_WILSON_COUNT:
        fewest_misses, _ = find_poisson_limits(rows - hits)
        high = max(high, 1 - fewest_misses / rows)
    return estimate_from_bounds(hits / rows, max(low, 0.0), min(high, 1.0))


def estimate_event_ratio(observed: Estimate, expected: Estimate, rows: float) -> Estimate | None:
    """Return the ratio of observed to expected events; None if the expected number is not clearly above 0.

    The count's limits are combined with the divisor's error by the method of Donner and Zou (2012).

    Args:
        observed: the count of events. Its `error` covers only the privacy noise, not sampling.
        rows: the number of rows, with or without an event.
    """
    divisor = expected.value
    divisor_low, divisor_high = expected.ends
    min_divisor = max(_MIN_LOWER_LIMIT_SHARE * divisor, _SMALLEST_DIVISOR)
    if divisor_low <= min_divisor:
        return None
    events = max(observed.value, 0.0)
    events_low, events_high = _find_count_limits(events, observed.error, rows)
    low = _find_lower_ratio_limit(events, events_low, divisor, divisor_high)
    high = _find_upper_ratio_limit(events, events_high, divisor, divisor_low)
    return estimate_from_bounds(events / divisor, low, high)


def _find_lower_ratio_limit(events: float, events_low: float, divisor: float, divisor_high: float) -> float:
    """Return the lower limit of events / divisor, from the count's lower limit and the divisor's upper limit."""
    if events_low > 0:
        a, c = _find_ratio_coefficients(events, events_low, divisor, divisor_high)
        discriminant = max(events**2 - a * c, 0.0)
        # This form of the quadratic formula avoids dividing by `a`, which can be 0.
        lower_root = c / (events + math.sqrt(discriminant))
        return lower_root / divisor
    return 0.0


def _find_upper_ratio_limit(events: float, events_high: float, divisor: float, divisor_low: float) -> float:
    """Return the upper limit of events / divisor, from the count's upper limit and the divisor's lower limit."""
    a, c = _find_ratio_coefficients(events, events_high, divisor, divisor_low)
    discriminant = max(events**2 - a * c, 0.0)
    upper_root = (events + math.sqrt(discriminant)) / a
    return upper_root / divisor


def _find_ratio_coefficients(
    events: float, events_limit: float, divisor: float, divisor_limit: float
) -> tuple[float, float]:
    """Return the coefficients a and c of the quadratic equation for a confidence limit of events / divisor.

    By Donner and Zou, the limit r solves

        (events − r·divisor)² = (events − events_limit)² + r²·(divisor − divisor_limit)².

    With x = r·divisor, this expands to a·x² − 2·events·x + c = 0.
    """
    relative_limit = divisor_limit / divisor
    a = relative_limit * (2 - relative_limit)
    c = events_limit * (2 * events - events_limit)
    return a, c


def approximate_event_ratio(observed: Estimate, expected: Estimate, rows: float) -> Estimate:
    """Return the ratio of observed to expected events in a form that can be pooled on the log scale.

    The value is always positive, and its `error` is value × the standard error of log(value).

    Without noise, the variance of the logarithm is the usual 1/events, and zero events are replaced by 0.5. With noise,
    the error is derived from the count's upper limit. The delta method would give almost no weight to a site whose
    events are lost in the noise.
    """
    events = max(observed.value, observed.error / 2, 0.5)  # at least half of the noise's sd, and half an event
    log_error = math.sqrt(_find_dispersion(events, rows) / events)
    has_noise = observed.error != 0  # this error covers only the privacy noise, not sampling
    if has_noise:
        _, events_high = _find_count_limits(events, observed.error, rows)
        # Convert the distance to the upper limit, on the log scale, to a standard error.
        log_error = max(log_error, math.log(events_high / events) / Z)
    ratio = events / expected.value
    expected_low, expected_high = expected.ends
    expected_log_error = math.log(expected_high / expected_low) / (2 * Z)
    return estimate_from_sd(ratio, ratio * math.hypot(log_error, expected_log_error))


def widen_auc(auc: Estimate, events: float, others: float) -> Estimate:
    """If either outcome is rare, widen an AUC's or a concordance's interval to include that of Newcombe (2006).

    Args:
        events, others: the numbers of rows with and without the event. With noise, they can be negative.
    """
    events = max(events, 1.0)
    others = max(others, 1.0)
    if min(events, others) >= _FEW_EVENTS_FOR_AUC:
        return auc
    areas = np.linspace(0, 1, 2001)  # candidate values of the true AUC, in steps of 0.0005
    # The variance of Hanley and McNeil (1982) at each candidate. In the terms for pairs that share a row, Newcombe
    # replaces both group sizes by their mean.
    mean_group_size = (events + others) / 2
    pair_correlations = (1 - areas) / (2 - areas) + areas / (1 + areas)
    covariance_terms = (mean_group_size - 1) * pair_correlations
    variance_per_pair = areas * (1 - areas)
    pairs = events * others
    variances = variance_per_pair * (1 + covariance_terms) / pairs
    is_compatible = np.square(areas - auc.value) <= Z**2 * variances
    ends = [*areas[is_compatible].tolist(), *auc.ends]
    return estimate_from_bounds(auc.value, min(ends), max(ends))


def _find_count_limits(events: float, noise_sd: float, rows: float) -> tuple[float, float]:
    """Return the limits of a count's true mean: Poisson's, or those of a score test that includes the noise."""
    if not noise_sd and events < FEW_EVENTS:
        return find_poisson_limits(events)
    dispersion = _find_dispersion(events, rows)
    # The limits are the roots in m of (events − m)² = Z² (dispersion·m + noise_sd²).
    centre = events + Z**2 * dispersion / 2
    adjusted_variance = dispersion * events + (Z * dispersion / 2) ** 2 + noise_sd**2
    half_width = Z * math.sqrt(adjusted_variance)
    return max(centre - half_width, 0.0), centre + half_width


def _find_dispersion(events: float, rows: float) -> float:
    """Return a count's variance-to-mean ratio. A small count is treated as Poisson, and a large count as binomial."""
    if events < FEW_EVENTS:
        return 1.0
    event_share = events / max(rows, events)  # a noisy count can exceed `rows`
    return max(1 - event_share, _MIN_DISPERSION)


def _find_gamma_quantile(shape: float, probability: float) -> float:
    """Return a gamma quantile, by bisection on the power series of the CDF. The coordinator has no SciPy."""
    low = 0.0
    high = shape + 4 * math.sqrt(shape) + 4  # over four standard deviations above the mean: beyond the 97.5 % quantile
    divisors = shape + np.arange(1, _SERIES_TERMS)
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        # With a = shape, CDF(x) = xᵃ·e⁻ˣ / Γ(a + 1) · (1 + x/(a + 1) + x²/((a + 1)(a + 2)) + …).
        log_first_term = shape * math.log(middle) - middle - math.lgamma(shape + 1)
        power_series = 1 + np.cumprod(middle / divisors).sum()
        cdf = math.exp(log_first_term) * power_series
        if cdf < probability:
            low = middle
        else:
            high = middle
    return (low + high) / 2
