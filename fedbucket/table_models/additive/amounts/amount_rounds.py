"""The extra rounds of a model with the log link, whose target is a non-negative *amount*, such as a cost.

One round before the fit measures the typical amount. Two rounds after it correct the mean prediction, or *level*.

The fit clips residuals, which gives the curves a good shape but makes all predictions too low. A *level round* corrects
that bias. It releases only two sums, so the noise stays small even if each row's values are capped at many times the
mean amount. The parent then multiplies all predictions by one factor.

A table may have an *exposure*, such as the time under observation. The curves then describe the amount per unit of
exposure. `Amounts` summarises the target's distribution, and its `top` is an amount that few rows exceed.
"""

import math

import numpy as np

from fedbucket.protocol.sums import SumRound
from fedbucket.table_models.additive.amounts.magnitudes import (
    CENTRES,
    LARGEST_CAP,
    MAGNITUDES,
    Amounts,
    count_magnitudes,
    denoise_magnitudes,
    describe_amounts,
)
from fedbucket.table_models.additive.class_levels import LEVEL
from fedbucket.table_models.additive.model import CEILING, AdditiveModel
from fedbucket.table_models.additive.nodes import KNOTS, terms_of
from fedbucket.table_models.additive.state import AmountState
from fedbucket.table_models.sums.learner import State, StudyParameters, Total
from fedbucket.tables.rows.encoding import Floats

_LEVEL_SHARES = (0.2, 0.8)  # how the two level rounds divide their budget
# The factors for a row's residual and its prediction. Their squares add up to 1, the bound on a row's L2 norm.
_SUM_SCALES = np.sqrt([0.9, 0.1])
_NOISE_LIMITS = (0.015, 0.07)  # the acceptable noise of a level round, relative to the total amount
_MIN_PREDICTION_CAP = 20.0  # in mean amounts; a lower cap on the residuals takes precedence
_MIN_PREDICTED = 0.05  # the floor of the predicted total, as a share of the expected total
_FACTOR_LIMITS = (0.2, 20.0)  # how far one round may rescale the predictions
_SITE_EFFECT_LIMITS = (-5.0, 5.0)  # on the log scale
_HEADROOM = 2.0  # before the level rounds, predictions are capped at this multiple of `Amounts.top`


class AmountRounds:
    """The rounds that only a model with the log link has.

    Args:
        magnitudes_share, level_share: the shares of the privacy budget (μ² in Gaussian DP) for the histogram of the
            amounts' orders of magnitude, and for the two level rounds together.
    """

    def __init__(self, study: StudyParameters, magnitudes_share: float, level_share: float) -> None:
        self._study = study
        self._terms = {term.name: term for term in terms_of(study.table)}
        self.before_fit = (SumRound(MAGNITUDES, len(CENTRES), magnitudes_share),)
        round_shares = [level_share * share for share in _LEVEL_SHARES]
        self.after_fit = tuple(SumRound(LEVEL, len(_SUM_SCALES), share) for share in round_shares)

    def initial_state(self) -> State:
        """Return the tensors before the first round."""
        return {
            "amounts.magnitudes": np.zeros(len(CENTRES)),
            "level.completed": np.zeros(1),
            "level.last_factor": np.ones(1),
        }

    def take_magnitudes(self, total: Total) -> State:
        """Denoise the histogram of the amounts' orders of magnitude, and return it as a tensor of the state."""
        return {"amounts.magnitudes": denoise_magnitudes(total.extrapolated)}  # scaled up to the rows of all clients

    def start(self, state: State) -> State:
        """Return the fit's initial tensors: the target's scale, the clipping threshold and the level rounds' caps."""
        fit = AmountState(state)
        counts = fit.magnitudes
        if not counts.any():  # the round was void, or noise hides the amounts
            values, rows = self._read_marginal(state, self._study.table.target)
            counts = count_magnitudes(values, rows)
        if not counts.any():
            counts = np.zeros(len(CENTRES))
            counts[0] = 1.0  # `describe_amounts` needs an occupied bin

        noise_sd = self._study.noise_at(self.before_fit[0].share)
        amounts = describe_amounts(counts, fit.rows, noise_sd)
        exposure = self._estimate_exposure(state)
        target_centre = math.log(amounts.mean / exposure)
        target_scale = 1.0  # the log predictions are centred, but not scaled
        updates = {
            "amounts.description": np.array(amounts),
            "amounts.log_exposure": np.log([exposure]),
            "fit.target": np.array([target_centre, target_scale]),
            CEILING: np.log([_HEADROOM * amounts.top / exposure]),  # the cap on a log prediction
            "level.mean": np.array([amounts.mean]),
        }
        if self._study.is_private:
            # Start the clipping threshold at the mean positive amount, in units of the mean of all amounts.
            updates["fit.threshold"] = np.array([1 / amounts.positive_share])
        updates["level.caps"] = self._choose_caps({**state, **updates}, self.after_fit[0])
        return updates

    def localize(self, state: State, client: str | None) -> State:
        """Rescale the state for one site, so that its residuals are measured relative to its own mean amount.

        One clipping threshold for all sites would clip mainly the sites with large amounts, and so lower their effects.
        """
        effects = AdditiveModel.from_state(self._study.table, state).site_effects
        # A study without noise needs no rescaling, because it clips only extreme residuals.
        if client is None or client not in effects or self._study.noise_sd == 0:
            return state
        factors = {site: math.exp(np.clip(effect[0], *_SITE_EFFECT_LIMITS)) for site, effect in effects.items()}
        factor = factors[client] * len(factors) / sum(factors.values())  # relative to the mean over the sites
        amounts = Amounts.from_state(state)
        # The fit divides each target by the mean amount, and subtracts `log_exposure` from each log prediction.
        # Changing both divides targets and predictions by the same factor.
        return {
            **state,
            "amounts.description": np.array(amounts._replace(mean=factor * amounts.mean)),
            "amounts.log_exposure": AmountState(state).log_exposure + math.log(factor),
        }

    def sum_level(self, state: State, predicted: Floats, amounts: Floats, weights: Floats) -> Floats:
        """Return the weighted sums of the residuals (observed `amounts` − `predicted`) and of the predictions.

        Each row's two values are divided by their caps, clipped to ±1, and multiplied by `_SUM_SCALES`.
        """
        caps = np.maximum(AmountState(state).level_caps, 1e-100)  # the parent may send a cap of 0 or less
        parts = np.nan_to_num(np.column_stack([amounts - predicted, predicted]))
        bounded_parts = np.clip(parts, -caps, caps) / caps
        return np.asarray(_SUM_SCALES * (weights @ bounded_parts), np.float64)

    def step_level(self, index: int, state: State, total: Total) -> State:
        """Return the tensors that level round `index` changes. Its factor also applies to sites that did not answer."""
        fit = AmountState(state)
        # `sum_level` divided each sum by its cap and multiplied it by its scale. Undo both.
        residual_total, predicted_total = fit.level_caps * total.extrapolated.values / _SUM_SCALES
        predicted_total = max(predicted_total, _MIN_PREDICTED * fit.rows * fit.mean_amount)
        factor = float(np.clip(1 + residual_total / predicted_total, *_FACTOR_LIMITS))  # observed / predicted
        updates = {
            "model.intercept": fit.intercept + math.log(factor),
            CEILING: state[CEILING] + math.log(factor),
            "level.mean": np.array([factor * predicted_total / fit.rows]),
            "level.completed": np.array([fit.level_rounds + 1]),
            "level.last_factor": np.array([factor]),
        }
        if index == 0:  # prepare the second level round
            updates["level.caps"] = self._choose_caps({**state, **updates}, self.after_fit[1])
        return updates

    def _choose_caps(self, state: State, planned: SumRound) -> Floats:
        """Return the caps on a row's residual and on its prediction in the level round `planned`."""
        fit = AmountState(state)
        mean = fit.mean_amount
        if not self._study.is_private:
            return np.full(len(_SUM_SCALES), LARGEST_CAP * mean)
        rows_per_noise = fit.rows / self._study.noise_at(planned.share)
        residual_cap = Amounts.from_state(state).choose_cap(mean, rows_per_noise, _NOISE_LIMITS)
        # Ignoring `_SUM_SCALES`, a sum's noise is cap × noise_sd, and the total amount is mean × rows. Choose the cap
        # at which their ratio is the lower of `_NOISE_LIMITS`, but at least `_MIN_PREDICTION_CAP` times the mean.
        prediction_cap = mean * max(min(_NOISE_LIMITS) * rows_per_noise, _MIN_PREDICTION_CAP)
        return np.array([residual_cap, min(residual_cap, prediction_cap)])

    def _estimate_exposure(self, state: State) -> float:
        """Estimate the mean exposure, so that the fit can start near the mean amount; 1 without an exposure."""
        name = self._study.table.exposure_column
        if name is None:
            return 1.0
        values, rows = self._read_marginal(state, name)
        total_rows = max(float(rows.sum()), 1e-12)  # the floor prevents a division by 0
        mean = float(rows @ np.maximum(values, 0.0)) / total_rows
        return mean if mean > 0 else 1.0

    def _read_marginal(self, state: State, name: str) -> tuple[Floats, Floats]:
        """Return a column's histogram: its knots, clipped to its learned range, and the estimated row count at each."""
        term = self._terms[name]
        fit = AmountState(state)
        term_index = list(self._terms).index(name)
        low, high = fit.ranges[term_index]
        knots = np.clip(term.knots(fit.knots), low, high)
        rows_by_node = fit.mass[term.nodes]
        return knots, rows_by_node[:KNOTS]  # without the last node, which counts missing values
