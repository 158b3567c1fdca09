"""Find inputs whose values do not suit a centre and a scale."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.comparisons import Topic
from fedbucket.client.privacy.input_statistics import Values
from fedbucket.protocol.scales import LIMIT, Status
from fedbucket.protocol.settings.train import Name
from fedbucket.wording import join_first_few

Mask = NDArray[np.bool_]

MIN_SPREAD = 0.1  # in scales
_MAX_FAR_SHARE = 0.25
_MIN_VARYING_VALUES = 8
_MIN_VARYING_SHARE = 0.5  # a column with fewer is sparse, like the pixels at an image's edge
_MIN_PIXELS = 40
_MIN_FAR_PIXELS = 0.1  # as a share of all that are judged


class Spreads(NamedTuple):
    """A summary of each column.

    Attributes:
        spread: the root mean square distance from the median, of the values that differ from it.
        varies: False for an indicator, and for a column that is almost constant.
        is_sparse: whether many values equal the median.
    """

    median: Values
    spread: Values
    varies: Mask
    is_sparse: Mask


def find_medians(values: Values) -> Values:
    """Return the middle value of each column, without NaN. It is never the mean of two values."""
    counts = (~np.isnan(values)).sum(axis=0)
    ordered = np.sort(values, axis=0)  # NaN comes last
    return np.asarray(ordered[counts // 2, np.arange(len(counts))])


def measure_spreads(values: Values) -> Spreads:
    """Summarise values of the shape (rows, columns). Those that are not finite are ignored."""
    is_finite = np.isfinite(values)
    counts = is_finite.sum(axis=0)
    finite = np.where(is_finite, values, np.nan)
    median = find_medians(finite)
    offsets = np.where(is_finite, values - median, 0.0)
    varying = np.count_nonzero(offsets, axis=0)
    spread = np.sqrt(np.square(offsets).sum(axis=0) / varying.clip(min=1))
    is_between = (finite > np.fmin.reduce(finite)) & (finite < np.fmax.reduce(finite))  # a third value
    varies = is_between.any(axis=0) & (varying >= _MIN_VARYING_VALUES)
    return Spreads(median, spread, varies, is_sparse=varying < _MIN_VARYING_SHARE * counts)


def find_narrow(spreads: Spreads, scale: Values, is_judged: Mask, is_weak: Mask) -> Mask:
    """Return the judged columns with too little spread. A weak one counts only if most columns agree."""
    is_judged = is_judged & spreads.varies
    is_narrow = is_judged & (spreads.spread < MIN_SPREAD * scale)
    if 2 * is_narrow.sum() > is_judged.sum():
        return is_narrow
    return is_narrow & ~is_weak


def _find_far(values: Values, centre: Values, scale: Values, is_judged: Mask) -> Mask:
    """Return the judged columns of which `Standardize` cuts off a quarter of the values."""
    far = (np.abs(values - centre) > LIMIT * scale).sum(axis=0)
    present = (~np.isnan(values)).sum(axis=0)
    is_far: Mask = is_judged & (far >= _MAX_FAR_SHARE * present)
    are_few = is_far.sum() < _MIN_FAR_PIXELS * is_judged.sum()
    if are_few and _look_like_pixels(values[:, is_judged]):  # the noise leaves a few pixels with a tiny scale
        return np.zeros_like(is_far)
    return is_far


def _look_like_pixels(values: Values) -> bool:
    """Return whether many columns have one range, and so one unit."""
    largest = np.fmax.reduce(np.abs(values))
    return len(largest) >= _MIN_PIXELS and bool(largest.max() < 2 * np.median(largest))


def judge_inputs(
    values: Values, centre: Values, scale: Values, status: Values, names: Sequence[Name]
) -> dict[Topic, str]:
    """Return the findings on the inputs of a `Standardize` layer, of the shape (rows, columns), given its buffers."""
    spreads = measure_spreads(values)
    is_fitted = (status == Status.FITTED) | (status == Status.SHARED)
    is_narrow = find_narrow(spreads, scale, is_fitted, is_weak=spreads.is_sparse | (status == Status.SHARED))
    is_far = _find_far(values, centre, scale, spreads.varies & (is_fitted | (status == Status.PUBLIC)))
    is_missing = np.asarray(np.isnan(values).all(axis=0))

    clauses = []
    if is_narrow.any():
        clauses.append(f"a spread below {MIN_SPREAD} in {name_inputs(is_narrow, names)}")
    if is_far.any():
        clauses.append(f"at least a quarter of the values beyond ±{LIMIT} in {name_inputs(is_far, names)}")
    findings: dict[Topic, str] = {}
    if clauses:
        findings["scale"] = f"the study's scaling left this site with {', and '.join(clauses)}"
    if is_missing.any():
        findings["missing"] = (
            f"the model got only missing values (NaN) from this site in {name_inputs(is_missing, names)}"
        )
    return findings


def name_inputs(is_chosen: Mask, names: Sequence[Name]) -> str:
    """Name some columns: by their numbers from 0, unless there is a name for each."""
    has_names = len(names) == len(is_chosen)
    chosen = [repr(names[index]) if has_names else str(index) for index in np.flatnonzero(is_chosen).tolist()]
    return f"{'input' if len(chosen) == 1 else 'inputs'} {join_first_few(chosen)}"
