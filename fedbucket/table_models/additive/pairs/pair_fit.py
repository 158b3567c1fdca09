"""The parent's side of pairwise interactions: *screening* rounds choose the pairs, and later rounds fit them.

The fit starts from the additive model, takes ridge-penalised Nesterov steps, and averages the iterates. The clients
send gradients, but no curvature (Hessian). Steps are instead preconditioned by the curvature that independent columns
would have. The step size is halved whenever a step overshoots.

A row's *slope* is the derivative of its bounded residual with respect to its score. The curvature is proportional to
the *total slope*, the sum over all rows. A *level* is a correction of a site's intercept. Besides the pairs and the
levels, the fit has weights for *curves*, which correct each input's own curve in the additive model.
"""

import numpy as np

from fedbucket.protocol.settings.tables.pairs import SCREENING_ROUNDS
from fedbucket.protocol.sums import PAIRS, SumRound
from fedbucket.table_models.additive.model import read_pairs
from fedbucket.table_models.additive.nodes import Term
from fedbucket.table_models.additive.pairs.pair_basis import FITTED, SCREENED, build_basis, decompose
from fedbucket.table_models.additive.pairs.pair_screening import choose_pairs
from fedbucket.table_models.additive.pairs.pair_sums import LEVEL, PairSums, PairWeights
from fedbucket.table_models.additive.state import PairState
from fedbucket.table_models.sums.learner import State, StudyParameters, Total
from fedbucket.tables.rows.encoding import Floats

SCREENING = "screening"
_SCREENING_SHARE = 0.2  # the share of the interactions' budget for screening
_MOMENTUM = 0.75
_OVERSHOOT_SHARE = 0.5  # a step overshot if the gradient along it changed sign and exceeds this share of its old size

# The assumed curvature is raised to allow for correlated features.
_OVERLAP_FACTOR = 3.0  # multiplies each variance
_VARIANCE_FLOOR = 0.04  # the share of the total variance that is added
_LEVEL_FLOOR_SCALE = 0.2  # scales that floor for the intercepts

_PRIOR_RIDGE = 1.0  # the ridge penalty for the sampling error
_NOISE_RIDGE = 0.5  # the further penalty, as a multiple of the noise's variance
_AMPLE_SLOPE = 2500.0  # the penalty rises if the total slope is below this, as with a rare outcome


class PairFit:
    """Plans the rounds that screen and fit interactions, and updates the model after each round.

    Args:
        terms: the input columns.
        sites: the number of sites that have an effect of their own.
        share: the share of the privacy budget (μ²) for all these rounds.
    """

    def __init__(self, study: StudyParameters, terms: list[Term], sites: int, share: float) -> None:
        self._study = study
        self._terms = terms
        self._steps = study.pair_rounds - SCREENING_ROUNDS
        self._fitting_share = share * (1 - _SCREENING_SHARE)
        self.sums = PairSums(terms, study.table.target, sites, table=study.table)
        screening = SumRound(SCREENING, self.sums.screening_size, share * _SCREENING_SHARE / SCREENING_ROUNDS)
        fitting = SumRound(PAIRS, self.sums.fitting_size, self._fitting_share / self._steps)
        self.plan = (screening,) * SCREENING_ROUNDS + (fitting,) * self._steps

    def start(self, state: State) -> State:
        """Return the tensors before screening, from the marginal counts. The comments name `PairState`'s fields."""
        inputs = len(self._terms)
        zeros = np.zeros(self.sums.fitting_size)
        return {
            "model.pair_basis": build_basis(self._terms, state, FITTED),
            "model.pair_columns": np.zeros((self.sums.pairs, 2)),
            "pairs.screening_basis": build_basis(self._terms, state, SCREENED),
            "pairs.candidates": np.triu(np.ones((inputs, inputs)), 1),  # at first, every pair i < j
            "pairs.scales": np.zeros(self.sums.pairs),
            "pairs.curve_scales": np.zeros(inputs),
            "pairs.statistics": np.zeros(2),  # `residual_squares` and `total_slope`
            "pairs.rate": np.ones(1),  # `step_size`
            "pairs.steps": np.zeros(1),
            "pairs.weights": zeros,  # `iterate`
            "pairs.ahead": zeros,  # `lookahead`
            "pairs.average": zeros,  # `average_iterate`
            "pairs.gradient": zeros,  # `last_pair_gradient`
        }

    def screen(self, state: State, total: Total) -> State:
        """Return the tensors that a screening round changes."""
        return choose_pairs(self.sums, state, total, has_classes=bool(self._study.table.classes))

    def step(self, state: State, total: Total) -> State:
        """Return the tensors that a fitting round changes. Nothing changes if every screening round was void.

        The sum is not scaled up to make up for absent sites, so a round without them takes a shorter step.
        """
        fit = PairState(state)
        was_screened = fit.residual_squares != 0 and fit.total_slope != 0  # both start at 0
        if not was_screened:
            return {}
        # The eigenvalues and eigenvectors of each input's feature covariance. `mass` holds the inputs' histograms.
        spectra = [decompose(term, fit.pair_basis, fit.mass) for term in self._terms]
        length = self._estimate_row_length(state, spectra)
        penalty = length * self._choose_penalty(fit)

        # The clients send the negative gradient at Nesterov's look-ahead point, so steps add it.
        gradient = total.values - penalty * fit.lookahead
        has_no_rows = self._row_shares_by_level(state, total.absent + total.outsiders) == 0
        self.sums.split(gradient).levels[has_no_rows] = 0.0  # `split` returns views, so this changes the gradient
        direction = self._precondition(state, gradient, spectra, length, penalty)

        # After an overshoot, halve the step size and restart the momentum.
        last_direction = self._precondition(state, fit.last_pair_gradient, spectra, length, penalty)
        descent_before = fit.last_pair_gradient @ last_direction
        descent_after = gradient @ last_direction
        has_overshot = descent_after < -_OVERSHOOT_SHARE * descent_before
        step_size = fit.step_size
        momentum = _MOMENTUM
        stored_gradient = gradient
        if has_overshot:
            step_size /= 2
            momentum = 0.0
            stored_gradient = 0.0 * gradient  # with a zero gradient, the next round cannot detect an overshoot

        iterate = fit.lookahead + step_size * direction
        burn_in = self._steps // 3  # the average leaves out the first third of the steps
        averaged_steps = max(1.0, fit.steps + 1 - burn_in)
        return {
            "pairs.weights": iterate,
            "pairs.ahead": iterate + momentum * (iterate - fit.iterate),
            "pairs.average": fit.average_iterate + (iterate - fit.average_iterate) / averaged_steps,
            "pairs.gradient": stored_gradient,
            "pairs.rate": np.array([step_size]),
            "pairs.steps": np.array([fit.steps + 1]),
        }

    def read_fitted(self, state: State) -> PairWeights:
        """Return the averaged weights times their features' scales, before conversion to the target's unit."""
        return self.sums.scale(state, self.sums.split(PairState(state).average_iterate))

    def _estimate_row_length(self, state: State, spectra: list[tuple[Floats, Floats]]) -> float:
        """Return the L2 norm of a typical row's features."""
        # The eigenvalues of an input add up to the mean squared norm of its features.
        mean_squared_norms = [eigenvalues.sum() for eigenvalues, _ in spectra]
        typical_row = np.array([mean_squared_norms])  # shape (1, inputs)
        return float(self.sums.measure_lengths(state, typical_row).item())

    def _choose_penalty(self, fit: PairState) -> float:
        """Return the ridge penalty per unit of feature norm: one term for the sampling error, and one for the noise."""
        noise_variance = self._study.noise_at(self._fitting_share) ** 2
        scarcity = max(1.0, _AMPLE_SLOPE / fit.total_slope)
        if self._study.table.classes:
            return float((_PRIOR_RIDGE + _NOISE_RIDGE * noise_variance) * scarcity)
        # For a numeric target, the sampling error grows with the residuals, so its penalty is scaled by twice their
        # root mean square, up to 1. The residuals are in units of the clipping threshold.
        residual_size = min(1.0, 2 * np.sqrt(fit.residual_squares / fit.rows))
        return float(_PRIOR_RIDGE * residual_size + _NOISE_RIDGE * noise_variance * scarcity)

    def _row_shares_by_level(self, state: State, absent: tuple[str, ...] = ()) -> Floats:
        """Return the share of the rows to which each of `PairWeights.levels` applies. An absent site gets 0."""
        if "fit.site_rows" not in state:  # without site effects, one intercept applies to all rows
            return np.ones(1)
        rows = PairState(state).site_rows
        is_absent = [site in absent for site in self._study.sites]
        total_rows = max(rows.sum(), 1e-12)  # the floor prevents a division by 0
        shares = np.where(is_absent, 0.0, rows) / total_rows
        return np.append(shares, 0.0)  # the last level is for rows without a site, and there are none

    def _precondition(
        self, state: State, gradient: Floats, spectra: list[tuple[Floats, Floats]], length: float, penalty: float
    ) -> Floats:
        """Divide the gradient by the curvature of independent columns, which is diagonal in their eigenbases.

        Args:
            spectra: each input's eigenvalues and eigenvectors, from `decompose`.
            length: the norm of a typical row's features.
        """
        slope = PairState(state).total_slope

        def estimate_curvature(variances: Floats, floor_scale: float = 1.0) -> Floats:
            # The clients divide each row by its length, so an independent feature has the curvature
            # slope × variance / length. To allow for correlated features, the variance is replaced by
            #     _OVERLAP_FACTOR × variance + floor_scale × _VARIANCE_FLOOR × length²,
            # where length² is about the total variance of all features. The ridge adds its own curvature, `penalty`,
            # and counting it twice shortens the step.
            floor = floor_scale * _VARIANCE_FLOOR * length
            loss_curvature = slope * (_OVERLAP_FACTOR * variances / length + floor)
            return loss_curvature + 2 * penalty

        parts = self.sums.split(gradient.copy())
        pair_scales, curve_scales = self.sums.read_scales(state)
        for index, (first, second) in enumerate(read_pairs(state, len(self._terms))):
            left_variances, left = spectra[first]
            right_variances, right = spectra[second]
            curvature = estimate_curvature(pair_scales[index] ** 2 * np.outer(left_variances, right_variances))
            rotated = left.T @ parts.pairs[index] @ right  # the pair's gradient in the eigenbases of its two inputs
            parts.pairs[index] = left @ (rotated / curvature) @ right.T

        for index, (variances, directions) in enumerate(spectra):
            curvature = estimate_curvature(curve_scales[index] ** 2 * variances)
            parts.curves[index] = directions @ (parts.curves[index] @ directions / curvature)

        # An intercept's feature is the constant `LEVEL` in its site's rows, and 0 elsewhere. The clients do not divide
        # that feature by a row's length, so the factor `length` cancels the division in `estimate_curvature`.
        level_variances = LEVEL**2 * length * self._row_shares_by_level(state)
        parts.levels[:] /= estimate_curvature(level_variances, _LEVEL_FLOOR_SCALE)
        return parts.join()
