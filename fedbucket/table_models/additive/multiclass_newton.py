"""The parent's step for three classes or more under differential privacy (`table.solver = 2`).

All classes share one curvature matrix. That matrix underestimates the curvature where one class is concentrated, so
Newton steps overshoot. Each class therefore has its own step size (*rate*) and a line search. The search costs no
privacy budget, because the next round's gradient gives the slope at the end of the last step.
"""

import numpy as np

from fedbucket.table_models.additive.fit_sums import LARGEST_LOG_LOSS, FitLayout
from fedbucket.table_models.additive.noisy_newton import PLAIN_STEPS, NoisyNewton
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

# Shape (rounds, 2): the mean log loss, and the standard deviation of its noise. Zeros mean that it was not measured.
_LOSSES = "fit.losses"
_LOSS_SHARE = 0.02  # the share of the fit's budget for measuring the loss
_MOMENTUM = 0.65
_LONGEST_STEP = 4.0  # the limit on the L2 norm of one class's step, before momentum
# A step was too long or too short if the slope after it exceeds this share of the slope before it, plus a noise margin.
_REMAINING_SLOPE_SHARE = 0.5
_SLOPE_MARGIN_SDS = 2.0  # that margin, in standard deviations of noise
_RATE_CUT = 0.3  # after a step that was too long, a rate keeps at least this share of its value
_RATE_GROWTH = 1.3  # multiplies a rate after a step that was too short
_MIN_RATE = 1e-6
_MIN_DESCENT = 1e-12  # keeps the divisor of the secant rule above 0
# An increase of the loss is reported if it exceeds the sum of these two margins.
_INCREASE_MARGIN_SDS = 4.0  # in standard deviations of noise
_INCREASE_MARGIN_SHARE = 0.05  # relative to the earlier loss


class MulticlassNewton(NoisyNewton):
    """Takes back the part of a class's step that overshot, and shortens that class's later steps."""

    @property
    def statistic_share(self) -> float:
        return _LOSS_SHARE

    def own_state(self, start: State) -> State:
        return {
            **super().own_state(start),
            "fit.gradient": np.zeros((self.features, self.outputs)),
            "fit.rates": np.ones(self.outputs),
            _LOSSES: np.zeros((self.study.rounds, 2)),
        }

    def record_loss(self, layout: FitLayout, state: State, total: Total) -> State:
        if total.coverage < 1:  # losses over different sets of sites cannot be compared
            return {}
        _, statistic, _ = layout.unpack(total.values)
        # `statistic` is the sum of the rows' losses, each divided by `LARGEST_LOG_LOSS`.
        to_mean_loss = LARGEST_LOG_LOSS / AdditiveState(state).rows
        statistic_sd = total.noise_sd / layout.statistic_weight  # `unpack` divided the statistic by this weight too
        loss_and_sd = to_mean_loss * np.array([statistic, statistic_sd])
        earlier_losses = state[_LOSSES][1:]  # drop the oldest row, so that the tensor keeps its shape
        return {_LOSSES: np.vstack([earlier_losses, loss_and_sd])}

    def step(self, layout: FitLayout, state: State, total: Total) -> State:
        """Correct the last step by the line search, and then take a limited Newton step with momentum."""
        total = total.extrapolated  # scaled up to the rows of all clients
        # The gradient has the shape (features, classes), and the curvature (matrices, features, features).
        gradient, _, curvature = layout.unpack(total.values)
        noise_sd = total.noise_sd / layout.gradient_weight
        if layout.matrices:  # 1 in a round that measured the curvature, and otherwise 0
            curvature_sd = total.noise_sd / layout.curvature_weight
            state = {**state, **self._update_curvature(AdditiveState(state), curvature[0], curvature_sd)}
        fit = AdditiveState(state)
        # A threshold of 1 leaves the gradient unscaled. Only a numeric target's gradient is in units of a threshold.
        gradient = self._penalize(fit, gradient, threshold=1.0)
        # Centre the gradient over the classes, because a common shift of all logits changes no probability.
        gradient -= gradient.mean(axis=1, keepdims=True)

        # The last step subtracted `fit.velocity` from the weights. Add back the part that overshot, and interpolate
        # the gradient at that point.
        kept_share, rates = _search_line(fit, gradient, noise_sd)
        weights = fit.weights + (1 - kept_share) * fit.velocity
        gradient = kept_share * gradient + (1 - kept_share) * fit.previous_gradient

        step, predicted_decrease = self._solve(fit, gradient, noise_sd, threshold=1.0, rates=rates)
        # Shorten each class's step to at most `_LONGEST_STEP`.
        step_norms = np.linalg.norm(step, axis=0)
        velocity = step * _LONGEST_STEP / np.maximum(step_norms, _LONGEST_STEP)
        if fit.fitted_rounds >= PLAIN_STEPS:  # the first steps have no momentum
            has_not_overshot = kept_share == 1
            velocity += np.where(has_not_overshot, _MOMENTUM * fit.velocity, 0.0)
        return {
            **state,
            **self._apply_step(fit, weights, velocity, predicted_decrease),
            "fit.gradient": gradient,  # the next round's `fit.previous_gradient`
            "fit.rates": rates,
        }


def _search_line(fit: AdditiveState, gradient: Floats, noise_sd: float) -> tuple[Floats, Floats]:
    """Return for each class the part of its last step to keep, by the secant rule, and its next rate."""
    last_step = fit.velocity  # shape (features, classes), like the gradients
    # How steeply the loss falls along that step, at its start and at its end. A negative descent means that it rises.
    descent_before = np.maximum((last_step * fit.previous_gradient).sum(axis=0), _MIN_DESCENT)
    descent_after = (last_step * gradient).sum(axis=0)
    noise_margin = _SLOPE_MARGIN_SDS * noise_sd * np.linalg.norm(last_step, axis=0)
    slope_tolerance = _REMAINING_SLOPE_SHARE * descent_before + noise_margin
    was_too_long = descent_after < -slope_tolerance
    was_too_short = descent_after > slope_tolerance

    # The share of an overshooting step at which the interpolated descent is 0. Descents of 1 and −3 give 1/4.
    secant_root = descent_before / (descent_before + np.abs(descent_after))
    kept_share = np.where(was_too_long, secant_root, 1.0)
    # After an overshoot, the rate shrinks like the step. A step of the right length has a factor of 1.
    rate_factors = np.where(was_too_short, _RATE_GROWTH, np.maximum(kept_share, _RATE_CUT))
    return kept_share, np.clip(fit.rates * rate_factors, _MIN_RATE, 1.0)


def find_loss_increase(state: State) -> tuple[float, float] | None:
    """Return (earlier loss, last loss) if the training loss has risen significantly. Otherwise return None."""
    if _LOSSES not in state:  # another solver has fitted the model
        return None
    losses, noise_sds = state[_LOSSES].T
    is_measured = noise_sds > 0
    losses = losses[is_measured]
    noise_sds = noise_sds[is_measured]
    if not len(losses):
        return None
    # For each round, the highest last loss that would not count as an increase over that round's loss.
    limits = (1 + _INCREASE_MARGIN_SHARE) * losses + _INCREASE_MARGIN_SDS * np.hypot(noise_sds, noise_sds[-1])
    if losses[-1] <= limits.min():
        return None
    earlier_loss = max(float(losses[limits.argmin()]), 0.0)  # noise can make a loss negative
    return earlier_loss, float(losses[-1])
