"""The interface of a validation study's sums and findings. Each type of outcome implements it.

An optional *locating* round finds where the predictions lie. The last round computes the sums that give the findings.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

import numpy as np

from fedbucket.learners.evaluation.figures import CLIPPED, TOO_FEW
from fedbucket.learners.results.few_events import approximate_event_ratio, estimate_event_ratio
from fedbucket.learners.results.intervals import Estimate
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State, Total
from fedbucket.table_models.validation.predictions import section_of
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

Figure = Estimate | str
"""An estimate, or the reason why it is withheld."""

FEW_SURVIVORS = "most rows have the event, and the noise hides the few rows without it"
UNDERESTIMATED = "more events occur than the model expects, but the expected number is too small for a ratio"
LONG_TAIL = (
    "a few large outcomes or errors may dominate, and privacy clips them: give the outcome a `range` that covers them "
    "in a new study"
)
OUTSIDE_RANGE = "some outcomes or predictions lie outside the agreed `range`, and may dominate: widen it in a new study"
HIDDEN_TAIL = (
    "a few large errors may dominate the squares, and the noise hides them: this needs more rows or a larger ε"
)
RESULT_DEPENDENT_REASONS = (CLIPPED, LONG_TAIL, OUTSIDE_RANGE, HIDDEN_TAIL, FEW_SURVIVORS, UNDERESTIMATED)
"""Reasons for withholding that depend on a site's own result. Pooling only the other sites would be biased."""
_SIGNIFICANT_SDS = 3.0  # standard deviations of noise
_MIN_NONZERO_COUNT = 0.5  # counts are floats, and a smaller one rounds to 0


class PredictionGroup(NamedTuple):
    """A point of the calibration curve: the rows with predictions from `predicted_from` up to `predicted_below`."""

    predicted_from: float
    predicted_below: float
    rows: float
    predicted: float
    observed: Estimate


class Findings(NamedTuple):
    """The results for one set of rows.

    Attributes:
        unfamiliar: the share of the rows with an input unlike the model's training data, such as an outlier. Its
            interval covers only the noise.
        poolable: approximations to use when pooling over sites, for each figure whose interval is far from symmetric.
    """

    rows: Estimate
    figures: Mapping[str, Figure]
    calibration: tuple[PredictionGroup, ...] = ()
    notes: tuple[str, ...] = ()
    unfamiliar: Estimate | None = None
    poolable: Mapping[str, Estimate] = MappingProxyType({})


def compare_events(observed: Estimate, expected: Estimate, rows: float) -> tuple[Figure, dict[str, Estimate]]:
    """Return the ratio of observed to expected events, and the value for `Findings.poolable`.

    Whether the ratio is withheld depends only on the expected events. The observed count only selects the reason.

    Args:
        observed: the count of events. Its `error` covers only the privacy noise, and is 0 for an exact count.
    """
    ratio = estimate_event_ratio(observed, expected, rows)
    if ratio is not None:
        return ratio, {"observed_over_expected": approximate_event_ratio(observed, expected, rows)}
    # The expected number is not clearly above 0, so it cannot serve as a divisor. Choose the reason to report.
    _, most_expected = expected.ends
    fewest_observed = observed.value - _SIGNIFICANT_SDS * observed.error
    if fewest_observed > max(most_expected, _MIN_NONZERO_COUNT):
        return UNDERESTIMATED, {}
    is_noisy = observed.error != 0
    if is_noisy or rows < _MIN_NONZERO_COUNT:
        return TOO_FEW, {}
    return "the model expects no event", {}


class OutcomeSums(ABC):
    """The sums for one type of outcome.

    Under privacy, a row adds a vector of L2 norm at most 1 to each sum, for any state and any predictions.

    Attributes:
        locating_size: the length of the sum that finds where the predictions lie; 0 if there is no such round.
        size: the length of the last round's sum, for one group of rows.
    """

    locating_size = 0
    size: int

    def __init__(self, table: Table, is_noised: bool) -> None:
        self.table = table
        self.section = section_of(table)
        self.is_noised = is_noised

    def initial_state(self) -> State:
        """Return the tensors that the locating round changes."""
        return {}

    def locate(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        """Return the sum of the locating round."""
        return np.zeros(0)

    def read_location(self, state: State, total: Total) -> State:
        """Return the tensors that the locating round's total changes.

        For example, `ClassSums` places the bins of the risks, and `ValueSums` sets the limit at which errors are
        clipped.
        """
        return {}

    @abstractmethod
    def measure(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        """Return the sum of the last round.

        For example, `ValueSums` sums the clipped prediction errors.
        """

    @abstractmethod
    def report(self, state: State, total: Total) -> Findings:
        """Return the figures in the last round's total, with 95 % intervals for noise, binning and sampling."""
