"""Forecast a private regression's precision from its declared rows, its terms and its event rate.

The forecast compares the width of the confidence intervals with an *exact* study, which has no differential privacy.
It warns if the noise is so large that the study would probably *withhold* its intervals, and report none.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.regression import PRIVATE_ROUNDS
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.private_fit.caps import LARGEST_NOISE, expected_error
from fedbucket.table_models.regression.private_fit.clipped import fit_share
from fedbucket.table_models.regression.private_fit.clipped_intervals import LARGEST_ERROR
from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.learner import study_of
from fedbucket.tables.rows.columns import Columns
from fedbucket.wording import SPACE, count

ASSUMED_RATE = 0.2
_MIN_RESPONSE_VARIANCE = 1e-6
# The standard error of a category level that occurs in one row in eight, relative to a standardised numeric input's.
_LEVEL_ERROR_FACTOR = 3.0
# Intervals need enough rows for the information matrix to exceed its noise:
# rows ≥ _ROWS_PER_NOISE × noise_sd × parameters^_PARAMETERS_EXPONENT.
_ROWS_PER_NOISE = 8.0
_PARAMETERS_EXPONENT = 1.5
_MAX_SUGGESTED_ROWS = 1e15
# The constants of `PlannedFit.width`. They were fitted to the median widths of `benchmarks.tables.regression_coverage`.
_MIN_WIDTH = 1.4  # the relative width if the noise is negligible
_BINARY_NOISE_FACTOR = 1.4  # multiplies the expected noise for a binary outcome
_SURVIVAL_NOISE_FACTOR = 2.2  # the same for a survival outcome
_NUMERIC_NOISE_FACTOR = 4.0  # the same for a continuous outcome or a count


@dataclass(frozen=True)
class PlannedFit:
    """A private fit before it runs.

    Attributes:
        sums: describes the model's parameters. `sums.may_have_tail` means that the outcome is continuous or a count.
        noise_sd: the standard deviation that the noise would have if a single round spent the fit's whole budget.
        event_rate: the share of the rows with an event. It is ignored if the outcome is a number or a count.
    """

    sums: ClippedSums
    rows: float
    noise_sd: float
    event_rate: float = ASSUMED_RATE

    @property
    def expects_intervals(self) -> bool:
        """Whether a typical term gets an interval."""
        parameters = self.sums.parameters
        min_rows = _ROWS_PER_NOISE * self.noise_sd * parameters**_PARAMETERS_EXPONENT
        if self.rows < min_rows:
            return False
        if self.sums.design.table.family == "gaussian":
            return True
        # The fit withholds an interval if the term's standard error is too large, or the linear predictor too noisy.
        category_level_error = _LEVEL_ERROR_FACTOR * math.hypot(self._noise_error, self._sampling_error)
        predictor_noise = self._noise_error * math.sqrt(parameters)  # each coefficient adds independent noise
        return category_level_error < LARGEST_ERROR and predictor_noise < LARGEST_NOISE

    @property
    def width(self) -> float:
        """The width of a typical interval, as a multiple of its width in an exact study."""
        if self.sums.may_have_tail:
            factor = _NUMERIC_NOISE_FACTOR
        elif self.sums.design.table.survival:
            factor = _SURVIVAL_NOISE_FACTOR
        else:
            factor = _BINARY_NOISE_FACTOR
        return math.hypot(_MIN_WIDTH, factor * self._noise_error / self._sampling_error)

    @property
    def _response_variance(self) -> float:
        """The assumed variance of one row's outcome.

        It is 1 for a number or a count. At the event rate p, it is p(1 − p) for a binary outcome. For survival it is p,
        as for a Poisson count of events.
        """
        if self.sums.may_have_tail:
            return 1.0
        variance = self.event_rate
        if self.sums.design.table.family == "binomial":
            variance *= 1 - self.event_rate
        return max(variance, _MIN_RESPONSE_VARIANCE)

    @property
    def _noise_error(self) -> float:
        """The standard error that the privacy noise alone causes in a standardised input's coefficient."""
        return expected_error(self.sums.parameters, self.rows, self._response_variance, self.noise_sd)

    @property
    def _sampling_error(self) -> float:
        """The standard error of a standardised input's coefficient without privacy noise."""
        return 1 / math.sqrt(self.rows * self._response_variance)


def forecast_regression(settings: FederationSettings, event_rate: float | None = None) -> Forecast:
    """Forecast a private regression's interval width. `event_rate` defaults to `ASSUMED_RATE`."""
    study = study_of(settings)
    table = study.table
    is_exact = not study.noise_sd
    is_retired = table.regression.version == 1
    if is_exact or is_retired or table.has_only_curves:
        return Forecast()
    notices: list[Notice] = []
    if settings.rounds < PRIVATE_ROUNDS:
        warning = f"With fewer than {PRIVATE_ROUNDS} rounds, intervals are wider and more often withheld."
        notices.append(Notice("few-rounds", warning))

    rate = ASSUMED_RATE if event_rate is None else event_rate
    fit = PlannedFit(ClippedSums(Design(table)), study.rows, study.noise_at(fit_share(table)), rate)
    rate_clause = "" if fit.sums.may_have_tail else _describe_rate(event_rate)
    if fit.expects_intervals:
        width = f"Expect intervals about {fit.width:.1f} times as wide as those of an exact study{rate_clause}."
        causes = "loose bounds, long tails" if fit.sums.may_have_tail else "long tails"
        caveat = f"They can be many times wider with {causes}, rare levels, or strong or correlated inputs."
        return Forecast(f"{width} {caveat}", tuple(notices))

    unit = "person" if settings.protects_persons else "row"
    remedies = "; ".join(_list_remedies(settings, fit, unit))
    rows = count(study.rows, f"declared {unit}")
    terms = count(fit.sums.slopes, "term")
    warning = f"Intervals are likely to be withheld with {rows} and {terms}{rate_clause}."
    notices.append(Notice("excess-noise", warning, remedy=f"What would help: {remedies}."))
    return Forecast(notices=tuple(notices))


def measure_event_rate(table: Table, rows: Columns | Iterable[Columns]) -> float | None:
    """Return the share of the complete rows that have an event; None if no row is complete.

    The result has no privacy noise, so it must never leave the site.
    """
    total = 0
    events = 0
    parts = [rows] if isinstance(rows, Columns) else rows
    for part in map(Design(table).complete_rows, parts):
        outcomes = part.values[table.target]
        if table.classes:
            has_event = outcomes == table.classes.index(table.positive_class)
        else:
            has_event = outcomes > 0
        if table.survival is not None:  # a private fit ignores events after the end of its time grid
            has_event &= part.values[table.survival.time] <= table.survival.grid[-1]
        total += len(part)
        events += int(has_event.sum())
    return events / total if total else None


def _describe_rate(event_rate: float | None) -> str:
    if event_rate is None:
        return ", if about one in five has the outcome"
    percent = float(f"{100 * event_rate:.2g}")  # two significant digits
    return f", if {percent:g}{SPACE}% have the outcome"


def _list_remedies(settings: FederationSettings, fit: PlannedFit, unit: str) -> Iterator[str]:
    """Yield the changes to a study that make intervals more likely, starting with the number of rows it needs."""
    larger = fit
    while not larger.expects_intervals and larger.rows < _MAX_SUGGESTED_ROWS:
        larger = replace(larger, rows=1.05 * larger.rows)  # search in steps of 5 %
    magnitude = int(math.log10(larger.rows))
    needed_rows = round(larger.rows, 1 - magnitude)  # two significant digits: 12,345 becomes 12,000
    yield f"about {needed_rows:,.0f} {unit}s"

    clients = len(settings.client)
    # Under secure aggregation, the sites divide the noise among them: the more must answer, the less each one adds.
    could_share_more_noise = settings.secure_aggregation is None or settings.round.quorum < clients
    if clients > 2 and could_share_more_noise:  # with two sites, each could subtract its own part from the sum
        yield "secure aggregation with all sites required"
    if fit.sums.slopes > 1:
        yield "fewer terms"
    yield "a larger ε"
    yield "exact sums without privacy, if every site accepts them"
