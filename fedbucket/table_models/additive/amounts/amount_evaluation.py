"""Evaluate an additive model with the log link, and warn if its predictions may not add up to the observed total.

The target is a non-negative *amount*, such as a cost. Each amount is clipped at a *cap* before it is summed. The *level
rounds* (`amount_rounds`) come before the evaluation, and correct the mean prediction by one factor.
"""

import math
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from fedbucket.learners.evaluation.figures import SHARES, Evaluation
from fedbucket.learners.results.scores import RATIO
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.table_models.additive.amounts.magnitudes import LARGEST_CAP, Amounts
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.state import AmountState, is_private
from fedbucket.table_models.evaluation.error_figures import evaluate_errors
from fedbucket.table_models.evaluation.error_sums import ErrorSums, read_error_moments
from fedbucket.table_models.evaluation.presentation import describe_upper_bound
from fedbucket.table_models.evaluation.total_sums import WEIGHTS, add_totals, sum_totals
from fedbucket.table_models.sums.learner import State, StudyParameters, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.holdout import HELD_OUT

# The errors and the totals each get half of the second round's budget. A part's share is the square of its weight.
PART_WEIGHT = math.sqrt(0.5)
_OBSERVED_TOTAL_WEIGHT = WEIGHTS[2]  # `sum_totals` starts with the rows, the predicted total and the observed total
_SMALLEST_SCALE = 1e-100  # prevents a division by 0
_NOISE_LIMITS = (0.025, 0.06)  # the range of relative noise in the observed total within which a cap is chosen
_TOTAL_TOLERANCE = 0.1  # the relative error of a predicted total that needs no warning
# Warn if a log-normal tail would have more than this share of the total above the cap. The limit is low because real
# tails can hold several times as much.
_NOTABLE_LOSS = 0.03
_LARGEST_LOSS = 0.2  # a tail that noise hides adds to this estimate, so a model above it may not predict
_LOW_CAP = 4  # as a multiple of the mean positive amount
_SETTLED_FACTORS = (0.6, 1.6)  # a last level round with a factor outside this range has not converged
_REMEDY = "Before adding them up, correct the model with `fedbucket client personalize`."
_LARGEST_TOTAL_ERROR = 0.25  # relative; a model whose total is known to be further off may not predict
_NOISE_MARGIN_SDS = 2.0
CANNOT_PREDICT = "The model cannot predict: its predictions would probably be far off."
_MORE_ROWS = "Use more rows or a larger ε, or correct the model for one site with `fedbucket client personalize`."
_FEWER_INPUTS = "Leave out or cap the extreme rows, choose fewer inputs, or use more rows."


class AmountEvaluationSums:
    """The two evaluation rounds.

    The first sends a histogram, from which the parent chooses where to clip the errors. The second sends the sums of
    the clipped errors, followed by the predicted and observed totals.
    """

    size = ErrorSums.size + len(WEIGHTS)

    def __init__(self, study: StudyParameters) -> None:
        self._study = study
        self._errors = ErrorSums()

    def initial_state(self) -> State:
        """Return the tensors before the first round."""
        return {
            **self._errors.initial_state(),
            "evaluation.totals": np.zeros(len(WEIGHTS)),
            "evaluation.cap": np.ones(1),
        }

    def sum_rows(self, index: int, state: State, rows: Columns) -> Floats:
        """Return the sum of evaluation round `index`, 0 or 1."""
        table = self._study.table
        predicted = AdditiveModel.from_state(table, state).outputs(rows.values)[:, 0]
        observed = rows.values[table.target]
        centre = AmountState(state).mean_amount
        scale = max(Amounts.from_state(state).deviation, _SMALLEST_SCALE)
        scaled_predicted = (predicted - centre) / scale
        scaled_observed = (observed - centre) / scale
        errors = self._errors.sum_rows(index, state, scaled_predicted, scaled_observed, rows.weights)
        if index == 0:
            return np.pad(errors, (0, len(WEIGHTS)))  # zeros in place of the totals
        totals = sum_totals(self._choose_cap(state), predicted, observed, rows.weights)
        return PART_WEIGHT * np.append(errors, totals)

    def step(self, index: int, state: State, total: Total) -> State:
        """Return the tensors that evaluation round `index` changes."""
        errors, totals = np.split(total.values, [ErrorSums.size])
        if index == 0:
            return self._errors.step(index, state, replace(total, values=errors))
        return {
            **self._errors.step(index, state, Total(errors / PART_WEIGHT, total.noise_sd / PART_WEIGHT)),
            "evaluation.totals": totals / PART_WEIGHT,
            "evaluation.cap": np.array([self._choose_cap(state)]),
        }

    def _choose_cap(self, state: State) -> float:
        """Return the value at which the second round clips each observed and predicted amount."""
        fit = AmountState(state)
        mean = fit.mean_amount
        if not self._study.is_private:
            return LARGEST_CAP * mean  # without noise, a high cap costs no precision
        second_round_share = SHARES[-1]
        # The observed total is multiplied by two weights before noise is added. Undoing them also scales the noise.
        noise_sd = self._study.noise_at(second_round_share) / (PART_WEIGHT * _OBSERVED_TOTAL_WEIGHT)
        held_out_rows = fit.rows / (HELD_OUT - 1)  # one row in `HELD_OUT` is held out, and the others train
        rows_per_noise = held_out_rows / noise_sd
        return Amounts.from_state(state).choose_cap(mean, rows_per_noise, _NOISE_LIMITS)


def read_amount_figures(state: State) -> Evaluation:
    """Compute the metrics from the sums of the completed evaluation rounds."""
    amounts = Amounts.from_state(state)
    errors = evaluate_errors(read_error_moments(state), amounts.deviation)
    fit = AmountState(state)
    # Estimate the share of the observed total that the cap removes.
    if not fit.evaluation_noise_sd:
        # Without noise, the totals include the exact number of rows above the cap, so `add_totals` needs no estimate.
        lost_share = 0.0
    elif fit.magnitudes.any():
        lost_share = amounts.estimate_lost_share(fit.evaluation_cap)
    else:
        lost_share = 1.0  # the size of the amounts is unknown, so assume the worst
    return add_totals(errors, fit.evaluation_totals, fit.evaluation_noise_sd, fit.evaluation_cap, lost_share)


def warn_of_total(table: Table, state: State, evaluation: Evaluation) -> Iterator[Notice]:
    """Yield at most one warning that the predictions may not add up to the observed total."""
    refusal = _explain_refusal(state)
    if refusal is not None:
        yield refusal
        return
    upper_bound = describe_upper_bound(evaluation)
    for notice in _explain_wrong_total(table, state, evaluation):
        yield replace(notice, detail=f"{notice.detail} {upper_bound}".strip())


def _explain_refusal(state: State) -> Notice | None:
    """Return why the model may not predict; None if its released sums show no such fault."""
    if _has_lost_total(state):
        detail = "Too few positive amounts stand out of the noise for the fit to measure their total."
        return Notice("miscalibrated", CANNOT_PREDICT, detail, _MORE_ROWS)
    if is_private(state) and not _is_level_settled(state):
        detail = "The rounds that calibrate its mean are missing, or ended with a large correction."
        return Notice("miscalibrated", CANNOT_PREDICT, detail, _MORE_ROWS)
    if _misses_held_out_total(state):
        detail = "Its errors on the held-out rows alone add up to over a quarter of the total of all rows."
        return Notice("miscalibrated", CANNOT_PREDICT, detail, _FEWER_INPUTS)
    return None


def _is_level_settled(state: State) -> bool:
    fit = AmountState(state)
    min_factor, max_factor = _SETTLED_FACTORS
    return bool(fit.level_rounds and min_factor < fit.last_level_factor < max_factor)


def _misses_held_out_total(state: State) -> bool:
    """Return whether the held-out rows put the total of all rows far off. The level rounds match the other rows'."""
    fit = AmountState(state)
    if not fit.evaluation_completed:
        return False
    _, predicted, observed, *_ = fit.evaluation_cap * fit.evaluation_totals / WEIGHTS
    _, predicted_sd, observed_sd, *_ = fit.evaluation_cap * fit.evaluation_noise_sd / WEIGHTS
    error = abs(predicted - observed) - _NOISE_MARGIN_SDS * math.hypot(predicted_sd, observed_sd)
    return bool(error > _LARGEST_TOTAL_ERROR * (fit.rows * fit.mean_amount + observed))


def _has_lost_total(state: State) -> bool:
    """Return whether the level rounds' cap has probably removed over a quarter of the total."""
    fit = AmountState(state)
    if not fit.magnitudes.any():  # the histogram has no significant count, so the caps are guesses
        return True
    if not fit.level_rounds:
        return False
    amounts = Amounts.from_state(state)
    # Amounts of two very different sizes look like a long tail, although a high cap clips none of them.
    is_cap_low = fit.residual_cap * amounts.positive_share < _LOW_CAP * amounts.mean
    return bool(is_cap_low and amounts.estimate_lost_share(fit.residual_cap) > _LARGEST_LOSS)


def _explain_wrong_total(table: Table, state: State, evaluation: Evaluation) -> Iterator[Notice]:
    """Yield the most serious reason why the predictions may not add up to the observed total, if there is one."""
    subject = f"The predictions of {table.target!r}"
    fit = AmountState(state)
    total_ratio = evaluation.metrics.get(RATIO)  # the predicted total divided by the observed total
    if total_ratio is None:  # not measured, so any ratio is possible
        low = 0.0
        high = math.inf
    else:
        low, high = total_ratio.ends  # of its confidence interval

    if high < 1 - _TOTAL_TOLERANCE or low > 1 + _TOTAL_TOLERANCE:
        side = "low" if high < 1 else "high"
        yield Notice("clipped-values", f"{subject} are too {side} on average on held-out rows.", remedy=_REMEDY)
    elif not _is_level_settled(state):
        detail = "The rounds that calibrate their mean are missing, or ended with a large correction."
        yield Notice("clipped-values", f"{subject} can be far off on average.", detail, _REMEDY)
    elif Amounts.from_state(state).estimate_lost_share(fit.residual_cap) > _NOTABLE_LOSS:
        # `residual_cap` is the cap of the level rounds.
        detail = "The largest amounts were clipped, which lowers the predicted total. Noise can move it either way."
        yield Notice("clipped-values", f"{subject} may be too low on average.", detail, _REMEDY)
    elif low <= 0:
        # The held-out ratio is missing, or its interval reaches 0. Warn, because the histogram alone cannot rule out a
        # long tail that noise hides.
        detail = "The held-out rows could not confirm their total."
        yield Notice("clipped-values", f"{subject} may be off on average.", detail, _REMEDY)
