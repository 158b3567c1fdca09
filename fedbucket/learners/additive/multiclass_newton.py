"""The parent's step for three classes or more under differential privacy (`table.solver = 2`).

One curvature matrix serves all classes. It is far too small where a class is concentrated, so Newton steps overshoot.
Each class therefore has its own rate and a line search. The search needs no further release: the next gradient shows
the slope at the end of the last step.
"""

import numpy as np

from fedbucket.learners.additive.fit_sums import LARGEST_LOG_LOSS, FitLayout
from fedbucket.learners.additive.noisy_newton import PLAIN_STEPS, NoisyNewton
from fedbucket.learners.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

_LOSSES = "fit.losses"  # shape (rounds, 2): the mean log loss, and the deviation of its noise; zeros if not measured
_LOSS_SHARE = 0.02  # of the fit's budget
_MOMENTUM = 0.65
_LONGEST_STEP = 4.0  # L2 norm of one class's step
_STEEP = 0.5  # the slope after a step over that before it, from which the step was too long or too short
_CLEAR_SLOPE = 2.0  # standard deviations of noise
_RATE_CUT = 0.3  # the smallest factor of a rate in one round
_RATE_GROWTH = 1.3
_CLEAR_INCREASE = 4.0  # of the loss, in standard deviations of noise
_LARGE_INCREASE = 0.05  # and relative to the earlier loss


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
        if total.coverage < 1:  # the losses of different sites cannot be compared
            return {}
        _, statistic, _ = layout.unpack(total.values)
        unit = LARGEST_LOG_LOSS / state["fit.rows"][0]
        newest = unit * np.array([statistic, total.noise_sd / layout.statistic_weight])
        return {_LOSSES: np.vstack([state[_LOSSES][1:], newest])}

    def step(self, layout: FitLayout, state: State, total: Total) -> State:
        total = total.extrapolated
        gradient, _, curvature = layout.unpack(total.values)
        noise_sd = total.noise_sd / layout.gradient_weight
        if layout.matrices:
            state = {**state, **self._take_curvature(state, curvature[0], total.noise_sd / layout.curvature_weight)}
        gradient = self._penalize(state, gradient, threshold=1.0)
        gradient -= gradient.mean(axis=1, keepdims=True)  # a shift of all logits means nothing

        kept, rates = _search_line(state, gradient, noise_sd)
        weights = state["fit.weights"] + (1 - kept) * state["fit.velocity"]
        gradient = kept * gradient + (1 - kept) * state["fit.gradient"]
        step, remaining = self._solve(state, gradient, noise_sd, threshold=1.0, rates=rates)
        velocity = step * _LONGEST_STEP / np.maximum(np.linalg.norm(step, axis=0), _LONGEST_STEP)
        if state["model.fitted_rounds"][0] >= PLAIN_STEPS:
            velocity += np.where(kept == 1, _MOMENTUM * state["fit.velocity"], 0.0)
        return {
            **state,
            **self._move(state, weights, velocity, remaining),
            "fit.gradient": gradient,
            "fit.rates": rates,
        }


def _search_line(state: State, gradient: Floats, noise_sd: float) -> tuple[Floats, Floats]:
    """Return for each class the part of its last step to keep, by the secant rule, and its next rate."""
    last_step = state["fit.velocity"]
    descent_before = np.maximum((last_step * state["fit.gradient"]).sum(axis=0), 1e-12)
    descent_after = (last_step * gradient).sum(axis=0)
    steep = _STEEP * descent_before + _CLEAR_SLOPE * noise_sd * np.linalg.norm(last_step, axis=0)
    kept = np.where(descent_after < -steep, descent_before / (descent_before + np.abs(descent_after)), 1.0)
    factors = np.where(descent_after > steep, _RATE_GROWTH, np.maximum(kept, _RATE_CUT))
    return kept, np.clip(state["fit.rates"] * factors, 1e-6, 1.0)


def find_loss_increase(state: State) -> tuple[float, float] | None:
    """Return an earlier training loss and the last measured one, if that is clearly higher; otherwise None."""
    if _LOSSES not in state:
        return None
    losses, noise_sds = state[_LOSSES][state[_LOSSES][:, 1] > 0].T
    if not len(losses):
        return None
    limits = (1 + _LARGE_INCREASE) * losses + _CLEAR_INCREASE * np.hypot(noise_sds, noise_sds[-1])
    if losses[-1] <= limits.min():
        return None
    return max(float(losses[limits.argmin()]), 0.0), float(losses[-1])
