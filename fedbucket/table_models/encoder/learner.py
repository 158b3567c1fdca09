"""The learner of the classifier on embeddings: its plan, each round's sum, and the parent's steps.

The rounds run in this order: centre → whiten → fit × rounds → calibrate × 3 → evaluation × 2.

In every round a row adds a vector of norm at most 1: a unit vector, or the outer product of two such vectors. Users
tune nothing: the step size follows from the noise and the number of rows, and stopping after few steps is the only
regularisation.

A class's *misfit* is the sum of its rows' squared clipped residuals. Only a study without noise releases it, because
it is not covered by the bound on a row's norm.
"""

import math
from collections.abc import Iterator
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import SHARES
from fedbucket.learners.evaluation.risk_sums import RiskSums
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings.tables.encoder import CALIBRATION_ROUNDS
from fedbucket.protocol.sums import FIT, State, SumRound, Total
from fedbucket.table_models.encoder import calibration
from fedbucket.table_models.encoder.exact_rows import limit_norms, multiply, normalize
from fedbucket.table_models.encoder.head import Head, embedded_rows, encoder_of
from fedbucket.table_models.encoder.state import HeadState
from fedbucket.table_models.sums.learner import StudyParameters, SumLearner
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

MAX_CLASSES = 1000
# Shares of the privacy budget (μ² in Gaussian DP). Fitting takes the rest.
_CENTRE_SHARE = 0.06
_WHITEN_SHARE = 0.10
_CALIBRATE_SHARE = 0.04

# The largest embedding width that is whitened, because whitening uploads width²/2 numbers. For a wider encoder, an
# extra calibration round replaces the whitening round.
_WIDEST_WHITENED = 1024
_MAX_DAMPED_DIRECTIONS = 96
# Whitening adds a ridge to the eigenvalues: _NOISE_RIDGE × spectral norm of the noise + _ROW_RIDGE × mean eigenvalue.
_NOISE_RIDGE = 0.3
_ROW_RIDGE = 2.0
_COUNT_WEIGHT = 0.15  # in the centring round, each row adds this to the sum's last element, which counts the rows
_EMBEDDING_WEIGHT = math.sqrt(1 - _COUNT_WEIGHT**2)  # so that count and embedding together have norm 1
_DECLARED_ERROR = 0.15  # the typical relative difference between the declared and the true row count
_RESIDUAL_CLIP = 0.15  # a row's residuals are clipped to this L2 norm, and then divided by it
_MOMENTUM = 0.7
# The learning rate is set so that, after all steps, the noise in a class's score has about this standard deviation.
_SCORE_NOISE = 1.3
# The learning rate assumes this much noise besides the privacy noise, so that a fit without privacy does not overfit.
_SAMPLING_NOISE = 0.7
_LARGEST_STEP = 150.0  # the largest learning rate, as a factor on the mean gradient
_USUAL_MISFIT = 0.7  # without noise, steps are lengthened when the mean squared clipped residual is below this
_LARGEST_BOOST = 8.0  # the largest factor by which such steps are lengthened
_NEGLIGIBLE_COUNT = 1e-3  # a class with at most this row count is treated as absent
_SMALLEST_MISFIT = 1e-3  # the floor of the mean misfit, which is a divisor
_CHUNK_ROWS = 256  # few enough rows for their intermediate arrays to stay in the CPU cache


class HeadLearner(SumLearner):
    """Centres and whitens embeddings, fits a softmax regression by Nesterov steps, calibrates and evaluates it.

    Raises:
        SettingsError: there are too many classes.
    """

    def __init__(self, study: StudyParameters) -> None:
        super().__init__(study)
        self._width = encoder_of(study.table).width
        self._classes = len(study.table.classes)
        if self._classes > MAX_CLASSES:
            raise SettingsError("table.columns", [f"expected at most {MAX_CLASSES} classes, got {self._classes}"])
        self._whitens = self._width <= _WIDEST_WHITENED
        self._rank = min(_MAX_DAMPED_DIRECTIONS, self._width) if self._whitens else 0
        whiten_share = _WHITEN_SHARE if self._whitens else 0.0
        self._fit_share = 1 - _CENTRE_SHARE - whiten_share - _CALIBRATE_SHARE
        self._weight_count = (self._width + 1) * self._classes  # each class also has an intercept
        self._is_exact = study.noise_sd == 0
        self._evaluation = RiskSums(self._classes, is_noised=not self._is_exact)

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        """All rounds, in the order that the module's docstring gives. A very wide encoder is not whitened."""
        width = self._width
        rounds = self.study.rounds
        plan = [SumRound("centre", width + 1, _CENTRE_SHARE)]  # the summed embeddings, and the row count
        calibrations = CALIBRATION_ROUNDS
        if self._whitens:
            # One triangle of a symmetric matrix.
            plan.append(SumRound("whiten", width * (width + 1) // 2, _WHITEN_SHARE))
        else:
            calibrations += 1

        fit_size = self._weight_count
        if self._is_exact:
            fit_size += 2 * self._classes  # each class's misfit and row count
        fit_round = SumRound(FIT, fit_size, self._fit_share / rounds)
        calibration_round = SumRound("calibrate", calibration.size(self._classes), _CALIBRATE_SHARE / calibrations)
        plan += [fit_round] * rounds
        plan += [calibration_round] * calibrations
        plan += [SumRound("evaluation", self._evaluation.size, share, held_out=True) for share in SHARES]
        return tuple(plan)

    def initial_state(self) -> State:
        weights = np.zeros((self._width + 1, self._classes))
        return {
            "model.centre": np.zeros(self._width),
            "model.directions": np.zeros((self._width, self._rank)),
            "model.damping": np.zeros(self._rank),
            "model.weights": weights,
            "model.fitted_rounds": np.zeros(1),
            "fit.velocity": weights,
            "fit.rows": np.array([float(self.study.rows)]),
            **calibration.initial_state(self._classes),
            **self._evaluation.initial_state(),
        }

    def divide(self, rows: Columns) -> Iterator[Columns]:
        return rows.chunks(_CHUNK_ROWS)

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        """Return a site's sum for a round, over the rows that have an embedding."""
        table = self.study.table
        kind = self.plan[round_].kind
        rows = embedded_rows(table, rows)
        head = Head.from_state(table, state)
        embeddings = rows.values[encoder_of(table).column].astype(np.float64)  # shape (n, width)
        targets = rows.values[table.target]
        row_weights = rows.weights

        if kind == "centre":
            embedding_sum = row_weights @ normalize(embeddings)
            return np.append(_EMBEDDING_WEIGHT * embedding_sum, _COUNT_WEIGHT * row_weights.sum())
        if kind == "whiten":
            centred = head.centred(embeddings)
            return _pack_triangle(centred.T @ (centred * row_weights[:, None]))
        if kind == FIT:
            return self._sum_gradients(HeadState(state), head.features(embeddings), targets, row_weights)
        if kind == "calibrate":
            return calibration.sum_rows(head.probabilities(embeddings), targets, row_weights)
        index = self._evaluation_index(round_)
        return self._evaluation.sum_rows(index, state, head.probabilities(embeddings), targets, row_weights)

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Return the tensors that a round changes. A void round, whose `total` is None, changes nothing."""
        kind = self.plan[round_].kind
        rows = max(HeadState(state).estimated_rows, 1.0)
        if total is None:
            return {}
        if kind == "evaluation":
            return self._evaluation.step(self._evaluation_index(round_), state, total)
        if kind == "centre":
            return self._centre(total.extrapolated)  # scaled up to the rows of all clients
        if kind == "whiten":
            return self._whiten(total.extrapolated, rows)
        if kind == FIT:
            return self._descend(HeadState(state), total.extrapolated, rows)
        return calibration.step(state, total.extrapolated, rows)

    def _sum_gradients(self, state: HeadState, features: Floats, targets: NDArray[Any], row_weights: Floats) -> Floats:
        """Return the summed clipped gradient, flattened.

        Without noise, each class's misfit (its sum of squared clipped residuals) and row count are appended.
        """
        lookahead_weights = state.weights + _MOMENTUM * state.velocity  # shape (features, classes)
        # A row's residuals are its class probabilities, minus 1 for its true class. `multiply` is an exact matrix
        # product. With `@`, a row's rounding could depend on the other rows, which privacy does not allow.
        residuals = class_probabilities(multiply(features, lookahead_weights))  # shape (n, classes)
        residuals[np.arange(len(targets)), targets] -= 1
        residuals = limit_norms(residuals, _RESIDUAL_CLIP)  # clips, and rescales to norms of at most 1
        gradient: Floats = (features.T @ (residuals * row_weights[:, None])).ravel()
        if not self._is_exact:
            return gradient

        squared_residuals = (residuals**2).sum(axis=1)
        misfits = np.bincount(targets, row_weights * squared_residuals, self._classes)
        counts = np.bincount(targets, row_weights, self._classes)
        return np.concatenate([gradient, misfits, counts])

    def _evaluation_index(self, round_: int) -> int:
        """Return a round's position among the evaluation rounds, which end the plan."""
        first_evaluation_round = len(self.plan) - len(SHARES)  # `SHARES` has one entry per evaluation round
        return round_ - first_evaluation_round

    def _centre(self, total: Total) -> State:
        """Estimate the number of rows and the mean embedding.

        The row count is the inverse-variance weighted mean of the declared and the noised count. The mean embedding is
        shrunk towards zero by the share of it that is noise (the James-Stein estimator).
        """
        declared = self.study.rows
        noised_rows = total.values[-1] / _COUNT_WEIGHT
        discrepancy = noised_rows - declared
        noise_variance = (total.noise_sd / _COUNT_WEIGHT) ** 2
        prior_variance = (_DECLARED_ERROR * declared) ** 2
        # Noise can explain a discrepancy of two standard deviations, whose square is 4 × its variance. The rest is
        # attributed to the declared count, so that a badly wrong declaration gets little weight.
        unexplained_variance = discrepancy**2 - 4 * noise_variance
        prior_variance = max(prior_variance, unexplained_variance)
        correction = discrepancy * prior_variance / (prior_variance + noise_variance)
        rows = max(declared + correction, 1.0)

        sums = total.values[:-1]
        squared_norm = max(float(sums @ sums), 1e-12)  # the floor prevents a division by 0
        # Noise alone is expected to add noise_sd² per element to the squared norm.
        squared_noise_norm = len(sums) * total.noise_sd**2
        signal_share = max(0.0, 1 - squared_noise_norm / squared_norm)
        centre = signal_share * sums / _EMBEDDING_WEIGHT / rows  # undo the clients' weight, average, and shrink
        return {"model.centre": centre, "fit.rows": np.array([rows])}

    def _whiten(self, total: Total, rows: float) -> State:
        """Return the directions whose variance stands out from the noise, and how much to damp each."""
        eigenvalues, vectors = np.linalg.eigh(_unpack_triangle(total.values, self._width))
        eigenvalues = eigenvalues[-self._rank :]
        vectors = vectors[:, -self._rank :]  # shape (width, rank): those with the largest eigenvalues
        # The largest eigenvalue of noise alone is about 2·s·√width, where s = noise_sd / √2 is the standard deviation
        # of an off-diagonal element after unpacking.
        noise_edge = total.noise_sd * math.sqrt(2 * self._width)
        # Subtract the noise in quadrature. An eigenvalue below the noise's edge has no signal.
        signal = np.sqrt(np.maximum(eigenvalues, noise_edge) ** 2 - noise_edge**2)
        # Each row has length 1, so all eigenvalues add up to `rows`, and their mean is rows / width.
        ridge = _NOISE_RIDGE * noise_edge + _ROW_RIDGE * rows / self._width
        # Each direction keeps the share √(ridge / (ridge + signal)), so one without signal is left as it is.
        damping = 1 - 1 / np.sqrt(1 + signal / ridge)

        # Libraries differ in the signs of eigenvectors, so make each vector's largest element positive.
        largest_elements = vectors[np.abs(vectors).argmax(axis=0), np.arange(self._rank)]
        return {"model.directions": vectors * np.sign(largest_elements), "model.damping": damping}

    def _descend(self, state: HeadState, total: Total, rows: float) -> State:
        """Take one momentum step. Both the noise and the number of rows limit the learning rate."""
        # Each round gets fit_share / rounds of the budget, so its noise has the standard deviation
        # noise_sd·√(rounds / fit_share). Summing the noise of all rounds multiplies that by √rounds.
        noise = math.hypot(self.study.noise_sd, _SAMPLING_NOISE) * self.study.rounds / math.sqrt(self._fit_share)
        # Momentum multiplies each gradient's total effect by 1 / (1 − momentum), so a score ends up with the noise
        # rate × noise / (1 − momentum). That equals `_SCORE_NOISE` at the rate 1 / noise_term.
        noise_term = noise / (_SCORE_NOISE * (1 - _MOMENTUM))
        # A smooth minimum of two limits on the rate: 1 / noise_term, and `_LARGEST_STEP` / rows.
        rate = 1 / (noise_term + rows / _LARGEST_STEP)
        if self._is_exact:
            after_gradient = total.values[self._weight_count :]
            misfits, counts = np.split(after_gradient, 2)
            rate *= _choose_boost(misfits, counts)

        gradient = total.values[: self._weight_count].reshape(-1, self._classes)
        velocity = _MOMENTUM * state.velocity - rate * gradient
        return {
            "model.weights": state.weights + velocity,
            "model.fitted_rounds": np.array([state.fitted_rounds + 1]),
            "fit.velocity": velocity,
        }


def _choose_boost(misfits: Floats, counts: Floats) -> float:
    """Return the factor on the learning rate in a study without noise, given each class's misfit and row count.

    Curvature and sampling noise come from the rows that do not fit yet, so well separated classes allow longer steps.
    """
    is_present = counts > _NEGLIGIBLE_COUNT
    if not is_present.any():
        return 1.0
    misfit = float(np.mean(misfits[is_present] / counts[is_present]))
    return float(np.clip(_USUAL_MISFIT / max(misfit, _SMALLEST_MISFIT), 1, _LARGEST_BOOST))


def _pack_triangle(matrix: Floats) -> Floats:
    """Return the upper triangle of a symmetric matrix, scaled so that it keeps the Frobenius norm."""
    rows, columns = np.triu_indices(len(matrix))
    # An off-diagonal element occurs twice in the matrix, so its square must count twice.
    return matrix[rows, columns] * np.where(rows == columns, 1.0, math.sqrt(2))


def _unpack_triangle(triangle: Floats, width: int) -> Floats:
    rows, columns = np.triu_indices(width)
    matrix = np.zeros((width, width))
    entries = triangle / np.where(rows == columns, 1.0, math.sqrt(2))
    matrix[rows, columns] = entries
    matrix[columns, rows] = entries
    return matrix
