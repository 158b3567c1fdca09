"""The parent's step under differential privacy: damped Newton with momentum, and an average of the iterates.

Noise in the curvature only slows the fit down, because the fixed point depends on the gradient alone. The curvature's
eigenvalues are floored at the spectral norm of that noise. The floor keeps the noise from making a step overshoot, and
keeps the weights near zero in directions that the data hardly determine.
"""

import math

import numpy as np

from fedbucket.table_models.additive.amounts.magnitudes import Amounts
from fedbucket.table_models.additive.fit_sums import LARGEST_RESIDUAL, FitLayout
from fedbucket.table_models.additive.newton import Newton
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

_CURVATURE_SHARE = 0.1  # the share of the fit's budget for measuring the curvature
_THRESHOLD_SHARE = 0.03  # the share for adapting the clipping threshold of a regression
_MOMENTUM = 0.6
PLAIN_STEPS = 3  # the number of steps before momentum starts
_PRIOR_RIDGE = 0.3  # the part of the ridge penalty that does not depend on the noise
_RIDGE = {"classification": 0.1, "regression": 0.5}  # further penalty per standard deviation of the study's noise
# How fast the eigenvalue floor rises with the noise per row.
_FLOOR_GROWTH = {"classification": 12, "regression": 25}
_MAX_FLOOR_FACTOR = 4.0
_CLASS_FLOOR = 0.7  # scales the eigenvalue floor if there are several outputs
_PROGRESS_FACTOR = 8  # a predicted decrease in loss counts only above this multiple of what noise alone would give

# The cap on a row's curvature, per unit of the norm of its features.
_REGRESSION_CAP = 1.0
_MULTICLASS_CAP = 0.8
_BINARY_CAP_LIMITS = (0.3, 0.5)
_BINARY_CAP_PER_ODDS = 15

# The adaptation of the clipping threshold.
_MEAN_SQUARE_FACTOR = 1.6  # the target mean square, per cube root of the noise per row
_MEAN_SQUARE_LIMITS = (0.08, 0.6)
_AMOUNT_CLIPPING = 0.7  # lowers that target under the log link, so that fewer residuals are clipped
_RATIO_LIMITS = (0.3, 3)  # the limits of the measured mean square divided by its target
_THRESHOLD_RATE = 0.7
_SMALLEST_THRESHOLD = 0.01


class NoisyNewton(Newton):
    """Fits from noised sums. Up to three rounds also release the curvature."""

    @property
    def statistic_share(self) -> float:
        """The share of the fit's budget for the scalar statistic in `fit_sum`.

        For a regression, that statistic is the sum of squared clipped residuals. For a classifier, this solver uses no
        statistic.
        """
        if self.study.table.classes:
            return 0.0
        return _THRESHOLD_SHARE

    def layout(self, index: int) -> tuple[FitLayout, float]:
        """Return a round's layout and its share of the fit's budget. A round with the curvature costs more."""
        rounds = self.study.rounds
        # Measure the curvature at the start, after a fifth of the rounds and halfway. Other rounds reuse the estimate.
        curvature_rounds = {0, rounds // 5, rounds // 2}
        has_curvature = index in curvature_rounds
        gradient_share = (1 - _CURVATURE_SHARE - self.statistic_share) / rounds
        statistic_share = self.statistic_share / rounds
        round_curvature_share = _CURVATURE_SHARE / len(curvature_rounds) if has_curvature else 0.0
        round_share = math.fsum([gradient_share, statistic_share, round_curvature_share])
        # The three parts are sent as one vector, each multiplied by its weight. The squared weights add up to 1, which
        # keeps a row's norm at most 1. `unpack` divides each part, and so its noise, by the weight again.
        layout = FitLayout(
            self.features,
            self.outputs,
            matrices=1 if has_curvature else 0,
            gradient_weight=math.sqrt(gradient_share / round_share),
            statistic_weight=math.sqrt(statistic_share / round_share),
            curvature_weight=math.sqrt(round_curvature_share / round_share),
        )
        return layout, round_share

    def own_state(self, start: State) -> State:
        """Return the initial values of the tensors that this solver adds to the state."""
        fit = AdditiveState(start)
        cap = self._choose_curvature_cap(fit) * fit.feature_norm
        return {
            "fit.threshold": np.ones(1),
            "fit.curvature_cap": np.array([cap]),
            "fit.curvature": np.zeros((self.features, self.features)),
            "fit.curvature_floor": np.array([cap * fit.rows]),  # an upper bound, until the first measurement
            "fit.curvature_releases": np.zeros(1),
            "fit.velocity": np.zeros((self.features, self.outputs)),
        }

    def step(self, layout: FitLayout, state: State, total: Total) -> State:
        """Update the curvature and the clipping threshold, if the round measured them, and take a step."""
        total = total.extrapolated  # scaled up to the rows of all clients
        fit = AdditiveState(state)
        gradient, residual_squares, curvature = layout.unpack(total.values)
        updates: dict[str, Floats] = {}
        if layout.matrices:
            updates |= self._update_curvature(fit, curvature[0], total.noise_sd / layout.curvature_weight)
        if layout.statistic_weight:
            updates |= self._adapt_threshold(fit, residual_squares, total.noise_sd / layout.statistic_weight)

        # The step uses the new curvature, but the old threshold, at which this gradient was clipped.
        updated_fit = AdditiveState({**state, **updates})
        gradient = self._penalize(fit, gradient, fit.threshold)
        gradient_sd = total.noise_sd / layout.gradient_weight
        step, predicted_decrease = self._solve(updated_fit, gradient, gradient_sd, fit.threshold)

        momentum = _MOMENTUM if fit.fitted_rounds >= PLAIN_STEPS else 0.0
        velocity = step + momentum * fit.velocity
        return updates | self._apply_step(fit, fit.weights, velocity, predicted_decrease)

    def _choose_curvature_cap(self, fit: AdditiveState) -> float:
        num_classes = len(self.study.table.classes)
        if num_classes == 0:
            return _REGRESSION_CAP
        if num_classes == 2:  # rows of a rare outcome have little curvature, and a lower cap means less noise
            intercept = fit.weights[0, 0]
            rare_class_odds = np.exp(-abs(intercept))
            return float(np.clip(_BINARY_CAP_PER_ODDS * rare_class_odds, *_BINARY_CAP_LIMITS))
        return _MULTICLASS_CAP

    def _apply_step(
        self, fit: AdditiveState, start: Floats, velocity: Floats, predicted_decrease: float
    ) -> dict[str, Floats]:
        """Return the weights after a step from `start`, and their average over the later rounds."""
        weights = start - velocity
        burn_in = self.study.rounds // 3  # the average leaves out the first third of the rounds
        completed_rounds = int(fit.fitted_rounds) + 1  # including this round
        averaged_rounds = max(1, completed_rounds - burn_in)  # during the burn-in, only the newest weights count
        return {
            "fit.weights": weights,
            "fit.velocity": velocity,
            "fit.average": fit.average_weights + (weights - fit.average_weights) / averaged_rounds,
            "model.remaining": np.array([predicted_decrease]),
        }

    def _choose_penalty(self, fit: AdditiveState, threshold: float) -> float:
        """Return the ridge penalty, a heuristic in which threshold² stands for the residual variance.

        It grows with the study's noise, and with the norm of the features, which magnifies the noise in the weights.
        """
        ridge = _PRIOR_RIDGE + _RIDGE[self.study.table.task] * self.study.noise_sd
        penalty = fit.feature_norm * threshold**2 * ridge
        if self.study.table.has_log_link:
            # Lower the penalty: threshold² overstates the variance, as only rows with a positive target come near the
            # threshold.
            penalty *= math.sqrt(Amounts.from_state(fit.tensors).positive_share)
        return penalty

    def _penalize(self, fit: AdditiveState, gradient: Floats, threshold: float) -> Floats:
        """Return the gradient of the penalised loss, from the clients' gradient in units of `threshold`."""
        penalties = np.full((self.features, 1), self._choose_penalty(fit, threshold))
        penalties[0] = 0.0  # the constant is not penalised
        return np.asarray(threshold * gradient + penalties * fit.weights, np.float64)

    def _solve(
        self, fit: AdditiveState, gradient: Floats, noise_sd: float, threshold: float, rates: Floats | float = 1.0
    ) -> tuple[Floats, float]:
        """Return the Newton step, and its predicted decrease in loss per row after an allowance for noise.

        Args:
            gradient: the gradient of the penalised loss.
            noise_sd: the standard deviation of the gradient's noise, in units of `threshold`.
            threshold: the threshold at which the clients clipped their residuals.
            rates: each output's step size. The output's curvature is divided by it.
        """
        active = fit.active > 0  # the features that are not zero everywhere
        gradient = gradient[active]  # shape (active features, outputs), like `curvatures` below
        eigenvalues, eigenvectors = np.linalg.eigh(fit.curvature[np.ix_(active, active)])

        # All classes share one curvature matrix, which is scaled by each class's share of the variance.
        floors = np.full(self.outputs, fit.curvature_floor)
        if self.outputs > 1:  # a heuristic: a class with a smaller share has less curvature, and gets a lower floor
            floors *= _CLASS_FLOOR * np.sqrt(fit.output_shares)
        floored_eigenvalues = np.maximum(eigenvalues[:, None] * fit.output_shares, floors)
        curvatures = floored_eigenvalues / rates + self._choose_penalty(fit, threshold)
        step = np.zeros((self.features, self.outputs))
        step[active] = eigenvectors @ (eigenvectors.T @ gradient / curvatures)  # divide in the eigenbasis

        newton_decrement = (gradient * step[active]).sum()
        # On average, each direction adds the gradient's noise variance, divided by its curvature, to the decrement.
        noise_variance = (threshold * noise_sd) ** 2
        inverse_curvature_sum = (1 / curvatures).sum()
        noise_allowance = _PROGRESS_FACTOR * noise_variance * inverse_curvature_sum
        excess = max(0.0, float(newton_decrement - noise_allowance))
        # A Newton step is predicted to lower the loss by half of `newton_decrement`. The clients divided each row by
        # the norm of its features, so multiplying by the typical norm restores the scale of the loss.
        loss_decrease_per_row = excess * fit.feature_norm / 2 / fit.rows
        return step, loss_decrease_per_row

    def _update_curvature(self, fit: AdditiveState, curvature: Floats, noise_sd: float) -> dict[str, Floats]:
        """Return the curvature's tensors after a round that measured it.

        A regression's curvature is constant, so all measurements are averaged. A classifier uses only the newest.
        """
        cap = fit.curvature_cap
        num_averaged = 1.0 if self.study.table.classes else fit.curvature_releases + 1
        floor_factor = min(_MAX_FLOOR_FACTOR, 1 + _FLOOR_GROWTH[self.study.table.task] * self._noise_per_row(fit))
        # A symmetric d × d matrix of noise with standard deviation s has a spectral norm of about 2·s·√d. Here s is
        # noise_sd / √(2·num_averaged), because of the averaging and because `unpack` divides off-diagonals by √2.
        spectral_norm_per_sd = np.sqrt(2 * fit.active.sum() / num_averaged)
        # The clients sent the curvature in units of `cap`, so both the matrix and its noise are multiplied by it.
        floor = floor_factor * cap * noise_sd * spectral_norm_per_sd
        running_mean = fit.curvature + (cap * curvature - fit.curvature) / num_averaged
        return {
            "fit.curvature": running_mean,
            "fit.curvature_floor": np.array([floor]),
            "fit.curvature_releases": np.array([num_averaged]),
        }

    def _adapt_threshold(self, fit: AdditiveState, residual_squares: float, noise_sd: float) -> dict[str, Floats]:
        """Return the next threshold at which a regression clips its residuals (Huber's loss).

        The threshold moves until the mean of (residual / threshold)² reaches a target. With little noise the target is
        small, so that few residuals are clipped and a skewed outcome keeps its mean.
        """
        target = self._target_mean_square(fit)
        ratio = np.clip(residual_squares / fit.rows / target, *_RATIO_LIMITS)
        damping = 1 + (4 * noise_sd / fit.rows / target) ** 2  # move less when the noise is large beside the target
        log_step = _THRESHOLD_RATE * math.log(ratio) / damping
        threshold = np.clip(fit.threshold * math.exp(log_step), _SMALLEST_THRESHOLD, LARGEST_RESIDUAL)
        return {"fit.threshold": np.array([threshold])}

    def _target_mean_square(self, fit: AdditiveState) -> float:
        unclipped_target = _MEAN_SQUARE_FACTOR * self._noise_per_row(fit) ** (1 / 3)
        target = float(np.clip(unclipped_target, *_MEAN_SQUARE_LIMITS))
        if self.study.table.has_log_link:
            # The outcome is an amount, such as a cost. Aim lower if many amounts are 0, because their small residuals
            # would otherwise pull the threshold towards 0.
            target *= _AMOUNT_CLIPPING * Amounts.from_state(fit.tensors).positive_share
        return target

    def _noise_per_row(self, fit: AdditiveState) -> float:
        """Return the typical norm of the noise in one output's gradient, divided by the number of rows.

        The norm is computed as if a single release of the gradient spent the whole budget.
        """
        return self.study.noise_sd * math.sqrt(fit.active.sum()) / fit.rows
