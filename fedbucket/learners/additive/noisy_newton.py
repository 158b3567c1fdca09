"""The parent's step under differential privacy: damped Newton with momentum, and an average of the iterates.

Noise in the curvature only slows the fit down, because the fixed point depends on the gradient alone. Eigenvalues are
floored at the spectral norm of that noise. No step overshoots because of it, and directions that the rows hardly
determine stay near zero.
"""

import math

import numpy as np

from fedbucket.learners.additive.amounts.magnitudes import Amounts
from fedbucket.learners.additive.fit_sums import LARGEST_RESIDUAL, FitLayout
from fedbucket.learners.additive.newton import Newton
from fedbucket.learners.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

_CURVATURE_SHARE = 0.1  # of the fit's budget
_THRESHOLD_SHARE = 0.03  # for adapting the clipping threshold of a regression
_AMOUNT_CLIPPING = 0.7  # lowers the wanted mean square under the log link, so that fewer residuals are clipped
_MOMENTUM = 0.6
PLAIN_STEPS = 3  # before momentum starts
_PRIOR = 0.3  # ridge penalty that the sampling error alone calls for
_RIDGE = {"classification": 0.1, "regression": 0.5}  # further penalty per standard deviation of the study's noise
_CAUTION = {"classification": 12, "regression": 25}  # how fast the eigenvalue floor rises with the noise per row
_SIGNIFICANT = 8  # times what noise alone would promise: a step that promises less does not count as progress


class NoisyNewton(Newton):
    """Fits from noised sums. Three rounds also release the curvature."""

    @property
    def statistic_share(self) -> float:
        """The share of the fit's budget for the statistic of `fit_sum`."""
        if self.study.table.classes:
            return 0.0
        return _THRESHOLD_SHARE

    def layout(self, index: int) -> tuple[FitLayout, float]:
        rounds = self.study.rounds
        with_curvature = {0, rounds // 5, rounds // 2}
        statistic = self.statistic_share
        curvature = _CURVATURE_SHARE / len(with_curvature) * (index in with_curvature)
        shares = ((1 - _CURVATURE_SHARE - statistic) / rounds, statistic / rounds, curvature)
        weights = (math.sqrt(share / math.fsum(shares)) for share in shares)
        return FitLayout(self.features, self.outputs, int(index in with_curvature), *weights), math.fsum(shares)

    def own_state(self, start: State) -> State:
        largest = {0: 1.0, 2: 0.5}.get(len(self.study.table.classes), 0.8)  # curvature of a row, per unit of its length
        if len(self.study.table.classes) == 2:  # rows of a rare outcome have little, and a lower cap means less noise
            largest = float(np.clip(15 * np.exp(-abs(start["fit.weights"][0, 0])), 0.3, largest))
        cap = largest * start["fit.length"]
        return {
            "fit.threshold": np.ones(1),
            "fit.curvature_cap": cap,
            "fit.curvature": np.zeros((self.features, self.features)),
            "fit.curvature_floor": cap * start["fit.rows"],  # safe until a curvature arrives
            "fit.curvature_releases": np.zeros(1),
            "fit.velocity": np.zeros((self.features, self.outputs)),
        }

    def step(self, layout: FitLayout, state: State, total: Total) -> State:
        total = total.extrapolated
        done = int(state["model.fitted_rounds"][0])
        gradient, statistic, curvature = layout.unpack(total.values)
        changed: dict[str, Floats] = {}
        if layout.matrices:
            changed |= self._take_curvature(state, curvature[0], total.noise_sd / layout.curvature_weight)
        if layout.statistic_weight:
            changed |= self._adapt_threshold(state, statistic, total.noise_sd / layout.statistic_weight)
        threshold = float(state["fit.threshold"][0])
        gradient = self._penalize(state, gradient, threshold)
        step, remaining = self._solve(
            {**state, **changed}, gradient, total.noise_sd / layout.gradient_weight, threshold
        )
        velocity = step + _MOMENTUM * (done >= PLAIN_STEPS) * state["fit.velocity"]
        return changed | self._move(state, state["fit.weights"], velocity, remaining)

    def _move(self, state: State, start: Floats, velocity: Floats, remaining: float) -> dict[str, Floats]:
        """Return the weights after a step from `start`, and their average over the later rounds."""
        weights = start - velocity
        averaged = max(1, int(state["model.fitted_rounds"][0]) + 1 - self.study.rounds // 3)
        return {
            "fit.weights": weights,
            "fit.velocity": velocity,
            "fit.average": state["fit.average"] + (weights - state["fit.average"]) / averaged,
            "model.remaining": np.array([remaining]),
        }

    def _choose_penalty(self, state: State, threshold: float) -> float:
        length = float(state["fit.length"][0])
        penalty = length * threshold**2 * (_PRIOR + _RIDGE[self.study.table.task] * self.study.noise_sd)
        if self.study.table.has_log_link:  # only rows with an amount come near the threshold
            penalty *= math.sqrt(Amounts.from_state(state).positive_share)
        return penalty

    def _penalize(self, state: State, gradient: Floats, threshold: float) -> Floats:
        """Return the gradient of the penalised loss, from the clients' gradient in units of `threshold`."""
        penalties = np.where(np.arange(self.features) == 0, 0.0, self._choose_penalty(state, threshold))[:, None]
        return np.asarray(threshold * gradient + penalties * state["fit.weights"], np.float64)

    def _solve(
        self, state: State, gradient: Floats, noise_sd: float, threshold: float, rates: Floats | float = 1.0
    ) -> tuple[Floats, float]:
        """Return the Newton step, and the loss per row that it promises beyond noise.

        Args:
            gradient: that of the penalised loss.
            threshold: the one at which the clients clipped their residuals.
            rates: for each output, the divisor of its curvature.
        """
        active = state["fit.active"] > 0
        length = float(state["fit.length"][0])
        floor = float(state["fit.curvature_floor"][0])
        penalty = self._choose_penalty(state, threshold)
        gradient = gradient[active]
        values, vectors = np.linalg.eigh(state["fit.curvature"][np.ix_(active, active)])
        shares = state["fit.output_shares"]  # one matrix serves all classes, each in proportion to its variance
        floors = floor * (0.7 * np.sqrt(shares) if self.outputs > 1 else 1.0)
        scales = np.maximum(values[:, None] * shares, floors) / rates + penalty
        step = np.zeros((self.features, self.outputs))
        step[active] = vectors @ (vectors.T @ gradient / scales)
        promised = float(
            (gradient * step[active]).sum() - _SIGNIFICANT * (threshold * noise_sd) ** 2 * (1 / scales).sum()
        )
        return step, max(0.0, promised) * length / 2 / float(state["fit.rows"][0])

    def _take_curvature(self, state: State, curvature: Floats, noise_sd: float) -> dict[str, Floats]:
        """Return the curvature after a release. That of a regression never changes, so its releases are averaged."""
        cap = state["fit.curvature_cap"]
        releases = state["fit.curvature_releases"] * (not self.study.table.classes) + 1
        caution = min(4.0, 1 + _CAUTION[self.study.table.task] * self._noise_per_row(state))
        return {
            "fit.curvature": state["fit.curvature"] + (cap * curvature - state["fit.curvature"]) / releases,
            "fit.curvature_floor": caution * cap * noise_sd * np.sqrt(2 * state["fit.active"].sum() / releases),
            "fit.curvature_releases": releases,
        }

    def _adapt_threshold(self, state: State, squares: float, noise_sd: float) -> dict[str, Floats]:
        """Return the next threshold at which a regression clips its residuals (Huber's loss).

        It moves until the mean of (residual / threshold)² has a wanted value. With little noise that value is small, so
        that few residuals are clipped and a skewed target keeps its mean.
        """
        rows = float(state["fit.rows"][0])
        wanted = float(np.clip(1.6 * self._noise_per_row(state) ** (1 / 3), 0.08, 0.6))
        if self.study.table.has_log_link:  # rows without an amount would shrink the threshold towards 0
            wanted *= _AMOUNT_CLIPPING * Amounts.from_state(state).positive_share
        move = 0.7 * math.log(np.clip(squares / rows / wanted, 0.3, 3)) / (1 + (4 * noise_sd / rows / wanted) ** 2)
        return {"fit.threshold": np.clip(state["fit.threshold"] * math.exp(move), 0.01, LARGEST_RESIDUAL)}

    def _noise_per_row(self, state: State) -> float:
        return self.study.noise_sd * math.sqrt(state["fit.active"].sum()) / float(state["fit.rows"][0])
