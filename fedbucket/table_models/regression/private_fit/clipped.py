"""Fit a regression under differential privacy, by Newton's method on clipped scores.

The estimates and their confidence intervals target the maximum likelihood fit of the pooled rows. A row's *score* is
the gradient of its log-likelihood. Scores are clipped at a threshold that nearly all rows stay below, so most rows keep
their full weight.

A study has the following stages. The setting `rounds` counts only stages 3 to 5, and is 25 in this example.

1. "ranges" (3 rounds, if needed) finds a centre and a scale for each numeric input.
2. "totals" (1 round) sums the rows, the responses and the exposures, which give the starting point.
3. "histogram" and "step" alternate (7 times). A histogram of the scores' norms sets the clipping thresholds, or *caps*.
   A step moves towards the solution, and learns a *whitening*: a linear map that decorrelates the scores.
4. "last histogram" (1 round) sets the caps for the measurements.
5. "measurement" (10 rounds, also called the *late* rounds) spends most of the budget. These rounds also sum the *meat*
   of the sandwich covariance. The estimate is one Newton step from their mean parameters, with their mean score.
6. "curves" (1 round, for a survival model) counts the events for the survival curves.
7. "level" (1 round, for a logistic or Poisson model) corrects the total of the predictions.
"""

from collections.abc import Iterator
from functools import cached_property
from typing import Literal

import numpy as np

from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.rules import count_range_rounds
from fedbucket.protocol.sums import FIT, SumRound
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.life_table import LifeTable
from fedbucket.table_models.regression.outsiders import Outsiders
from fedbucket.table_models.regression.private_fit.caps import MEASUREMENTS_SHARE
from fedbucket.table_models.regression.private_fit.clipped_intervals import conclude, publish_point
from fedbucket.table_models.regression.private_fit.clipped_newton import ClippedNewton
from fedbucket.table_models.regression.private_fit.clipped_sums import EDGES, ClippedSums
from fedbucket.table_models.regression.private_fit.level import LEVEL_SHARE, LevelRound
from fedbucket.table_models.regression.private_fit.responses import BoundedResponses
from fedbucket.table_models.regression.private_fit.state import ClippedState
from fedbucket.table_models.regression.status import FitStatus, model_tensors
from fedbucket.table_models.sums.learner import State, StudyParameters, SumLearner, Total
from fedbucket.table_models.sums.ranges import RangeFinder
from fedbucket.table_models.sums.row_flow import read_flow
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

Stage = Literal["ranges", "totals", "histogram", "step", "last histogram", "measurement", "curves", "level"]

# Shares of the study's privacy budget. The budget is measured in μ² of Gaussian DP, which adds up over rounds.
_RANGES_SHARE = 0.1
_CURVES_SHARE = 0.1
# Shares of the fit's budget, which is what the other rounds leave. With `MEASUREMENTS_SHARE`, they add up to 1.
_TOTALS_SHARE = 0.02
_HISTOGRAMS_SHARE = 0.09
_STEPS_SHARE = 0.235
_LAST_HISTOGRAM_SHARE = 0.035

_STEP_FRACTION = 0.3  # the share of the fitting rounds that are steps. Each step also needs a histogram round
_QUANTILES = np.array([0.025, 0.16, 0.5, 0.84, 0.975])  # the median, and about ±1 and ±2 SD of a normal
_MIN_SPREAD = 1e-3  # the smallest scale of a column, relative to its median
_NO_SPREAD = 1e-11  # a smaller spread means that the range rounds saw only zeros
_DEFAULT_SCALE = 1.0  # leaves a column in its own unit
_MAX_QUANTILE_RATIO = 100  # for a logarithmic input, the largest ratio of the 84th percentile to a lower quantile
_TINY = 1e-100  # a positive number, to replace one that has no logarithm
_TOTALS_PARTS = 3  # rows, responses and exposures share the budget of the totals round
_DISAGREEMENT_SDS = 6  # two row counts disagree if they differ by this many standard deviations of noise


def fit_share(table: Table) -> float:
    """Return the share of the budget that is left for the fit after the ranges, the curves and the level."""
    share = 1.0
    if table.unscaled:
        share -= _RANGES_SHARE
    if table.survival:
        share -= _CURVES_SHARE
    if table.has_level_round:
        share -= LEVEL_SHARE
    return share


def event_count_noise_sd(study: StudyParameters) -> float:
    """Return the standard deviation of the noise in the number of events, or in the total of a count."""
    sums = ClippedSums(Design(study.table))
    share_per_total = fit_share(study.table) * _TOTALS_SHARE / _TOTALS_PARTS
    noise_per_total = study.noise_at(share_per_total)
    # A survival model adds up one noised total per interval of its grid (`pieces`). Other models have a single total.
    # The sites divide each response by `largest_response`, so undoing that also multiplies the noise.
    return float(sums.largest_response * np.sqrt(sums.pieces) * noise_per_total)


def infer_event_count_noise_sd(design: Design, state: State) -> float:
    """Return about `event_count_noise_sd` for a GLM's model file, which records only the measurements' noise."""
    tally = ClippedState(state).tally
    measurements_sd = np.sqrt(tally.noise_variance) / tally.rounds
    budget_ratio = MEASUREMENTS_SHARE / (_TOTALS_SHARE / _TOTALS_PARTS)
    return float(ClippedSums(design).largest_response * measurements_sd * np.sqrt(budget_ratio))


def counts_disagree(table: Table, state: State) -> bool:
    """Return whether the row counts of the totals round and the fitting rounds differ by far more than their noise.

    Counts of persons can differ even if no table has changed. The totals count a person only by the share of their rows
    that is complete, whereas the fitting rounds count each person once.
    """
    if table.has_only_curves or table.regression.version == 1:  # version 1 is the older method, which weights rows
        return False
    flow = read_flow(state)  # the fitting rounds' counts of rows: "used", "incomplete" (lacks a valid input), …
    first_count = float(ClippedState(state).counts.rows)
    if flow is None or not first_count:  # one of the two counts is missing, as after a void round
        return False
    # The state does not record the noise of the totals round, so derive an upper bound. Noise scales with 1/√budget.
    # The count of incomplete rows spent at most the fit's whole budget, and `first_count` spent the share
    # _TOTALS_SHARE / _TOTALS_PARTS of it. The ratio of their noise is therefore at most 1/√share.
    first_sd = flow["incomplete"].error * np.sqrt(_TOTALS_PARTS / _TOTALS_SHARE)
    difference = abs(first_count - flow["used"].value)
    difference_sd = np.hypot(first_sd, flow["used"].error)
    return bool(difference > _DISAGREEMENT_SDS * difference_sd)


class ClippedLearner(SumLearner):
    """Fits a generalised linear model, or a proportional hazards model with a piecewise constant baseline hazard."""

    adds_up = True  # a large table can be summed block by block

    def __init__(self, study: StudyParameters) -> None:
        super().__init__(study)
        self._table = study.table
        self._design = Design(study.table)
        unscaled = {name: study.table.features[name] for name in study.table.unscaled}
        self._ranges = RangeFinder(study, unscaled, _RANGES_SHARE)
        self._sums = ClippedSums(self._design)
        self._level = LevelRound(self._sums, event_count_noise_sd(study))
        self._fit_share = fit_share(study.table)
        self._newton = ClippedNewton(self._sums, study.noise_at(self._fit_share))
        # Of `study.rounds`, one is the last histogram, each step takes two, and the rest are measurements.
        self._steps = max(1, round(_STEP_FRACTION * (study.rounds - 1)))
        self._measurements = study.rounds - 1 - 2 * self._steps
        self._stages = list(self._list_stages())

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        return tuple(planned for _, planned in self._stages)

    def initial_state(self) -> State:
        tensors = model_tensors(self._design, is_noised=True) | BoundedResponses(self._design).target_state()
        if self._table.has_level_round:
            tensors |= self._level.initial_state()
        return tensors | self._newton.initial_state(self.study.rows) | dict(self._ranges.initial_state())

    def divide(self, rows: Columns) -> Iterator[Columns]:
        """Yield chunks that keep each person's rows together, as they are clipped together."""
        if rows.persons is None or not len(rows):
            yield from rows.chunks()
            return
        chunk_count = len(list(rows.chunks()))
        chunk_ids = rows.persons % chunk_count  # each row's chunk, which is the same for all rows of a person
        compact_ids = chunk_ids.astype(np.min_scalar_type(chunk_ids.max()))  # NumPy radix-sorts small integer types
        order = np.argsort(compact_ids, kind="stable")
        chunk_ends = np.cumsum(np.bincount(chunk_ids))
        for row_indices in np.split(order, chunk_ends[:-1]):
            if len(row_indices):
                yield rows.take(row_indices)

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        stage, _ = self._stages[round_]
        match stage:
            case "ranges":
                return self._ranges.sum_rows(state, rows)
            case "totals":
                return self._sums.sum_totals(state, rows)
            case "histogram" | "last histogram":
                return self._sums.sum_histogram(state, rows, is_late=stage == "last histogram")
            case "curves":
                return LifeTable(self._table).sum_rows(rows)
            case "level":
                return self._level.sum_rows(state, rows)
        return self._sums.sum_moments(state, rows, with_meat=stage == "measurement")

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:  # a void round changes no tensor
            return {}
        stage, _ = self._stages[round_]
        if stage == "ranges":
            return self._standardise({**state, **self._ranges.step(state, total)})
        if stage == "curves":
            return LifeTable(self._table).step(total)
        try:
            with np.errstate(all="ignore"):  # the totals are not trusted, and may overflow or give NaN
                if stage == "level":
                    return self._level.step(state, total)
                return self._fit(round_, state, total)
        except np.linalg.LinAlgError:  # the totals caused an overflow, so the round counts as void
            return {}

    def _list_stages(self) -> Iterator[tuple[Stage, SumRound]]:
        """Yield each round's stage, with the length of its sum and its share of the privacy budget."""
        sums = self._sums
        needed_for_totals = self._fit_share * _TOTALS_SHARE
        # The totals round may spend a part of its budget on counting outliers. Enlarge the round to make up for that.
        fraction_after_outliers = sums.totals_share
        round_share = needed_for_totals / fraction_after_outliers
        remaining_share = self._fit_share - round_share
        # The shares of the fitting rounds add up to 1 − _TOTALS_SHARE. Scale them to add up to `remaining_share`.
        scale = remaining_share / (1 - _TOTALS_SHARE)
        for share in self._ranges.shares[: count_range_rounds(self._table)]:
            yield "ranges", SumRound("ranges", self._ranges.size, share)
        yield "totals", SumRound("totals", sums.totals_size, round_share)
        # The steps divide their budget in the ratio 2 : 3 : 4 : …, because later steps need more precision.
        weights = range(2, self._steps + 2)
        for weight in weights:
            yield "histogram", SumRound(FIT, len(EDGES), scale * _HISTOGRAMS_SHARE / self._steps)
            step_share = scale * _STEPS_SHARE * weight / sum(weights)
            yield "step", SumRound(FIT, sums.moments_size(with_meat=False), step_share)
        yield "last histogram", SumRound(FIT, len(EDGES), scale * _LAST_HISTOGRAM_SHARE)
        measurement_size = sums.moments_size(with_meat=True)
        for _ in range(self._measurements):
            yield "measurement", SumRound(FIT, measurement_size, scale * MEASUREMENTS_SHARE / self._measurements)
        if self._table.survival:
            yield "curves", SumRound("curves", LifeTable(self._table).size, _CURVES_SHARE)
        if self._table.has_level_round:
            yield "level", self._level.planned

    def _standardise(self, state: State) -> State:
        """Return the state with a centre (the median) and a scale for each input that the range rounds measured."""
        fit = ClippedState(state)
        centres = fit.centres.copy()
        scales = fit.scales.copy()
        distributions = self._ranges.distributions(state)
        for index, name in enumerate(self._design.numbers):
            column = self._design.source(name)  # an input is either a column or its logarithm
            distribution = distributions.get(column)
            if distribution is None:
                continue
            quantiles = distribution.quantiles(_QUANTILES)
            is_logarithm = name != column
            if is_logarithm:
                # Noise may have put the lower quantiles below 0, where they have no logarithm, so raise them.
                _, _, _, percentile_84, _ = quantiles
                floor = max(percentile_84, _TINY) / _MAX_QUANTILE_RATIO
                quantiles = np.log(np.maximum(quantiles, floor))
            centres[index], scales[index] = _choose_centre_and_scale(quantiles)
        return {**state, "design.centres": centres, "design.scales": scales}

    def _fit(self, round_: int, state: State, total: Total) -> State:
        """Extrapolate a total to all sites, and pass it to the method of `ClippedNewton` for the round's stage."""
        stage, planned = self._stages[round_]
        fit = ClippedState(state)
        extrapolated = total.extrapolated
        # Each site adds the same noise, whatever its size. So if a small site is absent, even the extrapolated total
        # can have less noise than planned. The fit then still assumes the planned noise.
        noise_sd = max(extrapolated.noise_sd, self.study.noise_at(planned.share))
        full_total = Total(extrapolated.values, noise_sd, outsiders=total.outsiders, largest_site=total.largest_site)
        if stage == "totals":
            return self._newton.start(state, full_total)
        if stage in ("histogram", "last histogram"):
            is_late = stage == "last histogram"
            # The caps depend on the noise of the rounds that will use them: the next step, or all measurements.
            rounds_with_caps = self._measurements if is_late else 1
            share = self.plan[round_ + 1].share * rounds_with_caps
            return self._newton.choose_caps(state, full_total, self.study.noise_at(share), is_late)

        if stage == "step":
            # Move towards the solution, and then rescale the scores so that outliers are not clipped.
            updates = self._newton.approach(state, full_total, int(fit.fitted_rounds))
            updates |= self._newton.squeeze({**state, **updates})
            updates |= publish_point(
                self._sums, state, ClippedState(updates).point, Outsiders(total.outsiders, total.largest_site)
            )
            status = FitStatus.INCOMPLETE
        else:
            updates, status = self._take_measurement(state, full_total, total.coverage)
        updates["model.status"] = np.array([float(status)])
        updates["model.fitted_rounds"] = np.array([fit.fitted_rounds + 1])
        return updates

    def _take_measurement(self, state: State, total: Total, coverage: float) -> tuple[dict[str, Floats], FitStatus]:
        """Add a measurement to the earlier ones, and return the updated tensors and the fit's status.

        Args:
            coverage: the share of the declared rows whose sites answered in this round.
        """
        updates = self._newton.measure(state, total, coverage)
        solution = self._newton.solve({**state, **updates})
        outsiders = Outsiders(total.outsiders, total.largest_site)
        if self._newton.is_too_noisy(state):
            updates |= publish_point(self._sums, state, solution.point, outsiders)
            return updates, FitStatus.TOO_NOISY

        updates |= conclude(self._sums, state, solution, outsiders)
        if self._table.has_level_round:
            updates |= self._level.choose_cap(state)
        # Give intervals only once more than half of the planned measurements are complete.
        if ClippedState(updates).tally.rounds > self._measurements / 2:
            return updates, FitStatus.CONVERGED
        return updates, FitStatus.INCOMPLETE


def _choose_centre_and_scale(quantiles: Floats) -> tuple[float, float]:
    """Return the median and a scale from a column's `_QUANTILES`.

    When in doubt, the scale is chosen small. A scale that is too small makes many values look like outliers, and is
    widened once the totals round has counted those. Nothing repairs a scale that is far too large.
    """
    low_tail, low, median, high, high_tail = quantiles
    central_spread = max((high - low) / 2, _MIN_SPREAD * abs(median))
    if central_spread > _NO_SPREAD:
        return median, central_spread
    # Most values are 0, so use the tails. Those of a normal are 4 SD apart, so dividing by 6 gives a deliberately small
    # scale. The tails may only lower the default scale, never raise it.
    outer_spread = min((high_tail - low_tail) / 6, _DEFAULT_SCALE)
    if outer_spread > _NO_SPREAD:
        return median, outer_spread
    return median, _DEFAULT_SCALE
