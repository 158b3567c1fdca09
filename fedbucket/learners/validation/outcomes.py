"""What a validation study sums and reports, by the type of its outcome."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from fedbucket.learners.evaluation.figures import CLIPPED, TOO_FEW
from fedbucket.learners.results.few_events import approximate_event_ratio, estimate_event_ratio
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.validation.predictions import section_of
from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

Figure = Estimate | str
"""An estimate, or the reason why it is withheld."""

FEW_SURVIVORS = "most rows have the event, and noise hides the others"
UNDERESTIMATED = "more events occur than the model expects, which is too few to divide by"
BY_RESULT = (CLIPPED, FEW_SURVIVORS, UNDERESTIMATED)
"""The reasons that follow from a site's result. A summary of the other sites would be biased."""
_CLEARLY = 3.0  # standard deviations of noise


class RiskGroup(NamedTuple):
    """Rows with similar predictions: a point of the calibration curve."""

    predicted_from: float
    predicted_below: float
    rows: float
    predicted: float
    observed: Estimate


class Findings(NamedTuple):
    """The results for one set of rows.

    Attributes:
        unfamiliar: the share of them with an input that a pinned model does not know. Its interval is for noise alone.
        poolable: for a figure whose interval is far from symmetric, what a summary over sites takes instead.
    """

    rows: Estimate
    figures: Mapping[str, Figure]
    calibration: tuple[RiskGroup, ...] = ()
    notes: tuple[str, ...] = ()
    unfamiliar: Estimate | None = None
    poolable: Mapping[str, Estimate] = MappingProxyType({})


def compare_events(observed: Estimate, expected: Estimate, rows: float) -> tuple[Figure, dict[str, Estimate]]:
    """Return observed over expected, and the findings' `poolable`. The observed count never decides what is given."""
    ratio = estimate_event_ratio(observed, expected, rows)
    if ratio is None and observed.value - _CLEARLY * observed.error > max(expected.ends[1], 0.5):
        return UNDERESTIMATED, {}
    if ratio is None:
        return TOO_FEW if observed.error or rows < 0.5 else "the model expects no event", {}
    return ratio, {"observed_over_expected": approximate_event_ratio(observed, expected, rows)}


class OutcomeSums(ABC):
    """Under privacy, a row adds a vector of L2 norm at most 1 to each sum, for any state and any predictions.

    Attributes:
        locating_size: of the round that finds where the predictions lie; 0 if there is none.
        size: of the last round, for one group of rows.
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
        return predictions[:0, 0]

    def read_location(self, state: State, total: Total) -> State:
        """Return what the last round needs."""
        return {}

    @abstractmethod
    def measure(self, state: State, predictions: Floats, rows: Columns) -> Floats:
        """Return the sum of the last round."""

    @abstractmethod
    def report(self, state: State, total: Total) -> Findings:
        """Return the figures in the last round's total, with 95 % intervals for noise, binning and sampling."""
