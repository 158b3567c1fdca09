"""The parent's side of interactions: ridge-penalised Nesterov steps from the additive model, and their average.

No curvature is released. Steps are preconditioned by the one that independent columns would have, and are halved
whenever they overshoot.
"""

import numpy as np

from fedbucket.learners.additive.model import read_pairs
from fedbucket.learners.additive.nodes import Term
from fedbucket.learners.additive.pairs.pair_basis import FITTED, SCREENED, build_basis, decompose
from fedbucket.learners.additive.pairs.pair_screening import choose_pairs
from fedbucket.learners.additive.pairs.pair_sums import LEVEL, PairSums, Parts
from fedbucket.learners.sums.learner import State, Study, Total
from fedbucket.protocol.settings.tables.pairs import SCREENING_ROUNDS
from fedbucket.protocol.sums import PAIRS, SumRound
from fedbucket.tables.rows.encoding import Floats

SCREENING = "screening"
_SCREENING_SHARE = 0.2  # of the interactions' budget
_MOMENTUM = 0.75
_OVERLAP, _FLOOR = 3.0, 0.04  # allow for correlated features: a factor of each variance, and a share of their total
_PRIOR, _RIDGE = 1.0, 0.5  # the penalty for the sampling error, and per variance of the noise
_AMPLE_SLOPE = 2500.0  # below it, as with a rare outcome, the penalty rises


class PairFit:
    """The rounds of interactions.

    Args:
        terms: of the inputs.
        sites: how many have an effect of their own.
        share: of μ², for all these rounds.
    """

    def __init__(self, study: Study, terms: list[Term], sites: int, share: float) -> None:
        self._study = study
        self._terms = terms
        self._steps = study.pair_rounds - SCREENING_ROUNDS
        self._fitting_share = share * (1 - _SCREENING_SHARE)
        self.sums = PairSums(terms, study.table.target, sites, table=study.table)
        screening = SumRound(SCREENING, self.sums.screening_size, share * _SCREENING_SHARE / SCREENING_ROUNDS)
        fitting = SumRound(PAIRS, self.sums.fitting_size, self._fitting_share / self._steps)
        self.plan = (screening,) * SCREENING_ROUNDS + (fitting,) * self._steps

    def start(self, state: State) -> State:
        """Return the tensors before screening, from the marginal counts."""
        inputs = len(self._terms)
        zeros = np.zeros(self.sums.fitting_size)
        return {
            "model.pair_basis": build_basis(self._terms, state, FITTED),
            "model.pair_columns": np.zeros((self.sums.pairs, 2)),
            "pairs.screening_basis": build_basis(self._terms, state, SCREENED),
            "pairs.candidates": np.triu(np.ones((inputs, inputs)), 1),
            "pairs.scales": np.zeros(self.sums.pairs),
            "pairs.curve_scales": np.zeros(inputs),
            "pairs.statistics": np.zeros(2),
            "pairs.rate": np.ones(1),
            "pairs.steps": np.zeros(1),
            **{f"pairs.{name}": zeros for name in ("weights", "ahead", "average", "gradient")},
        }

    def screen(self, state: State, total: Total) -> State:
        """Return the tensors that a screening round changes."""
        return choose_pairs(self.sums, state, total, bool(self._study.table.classes))

    def step(self, state: State, total: Total) -> State:
        """Return the tensors that a fitting round changes; none if every screening round was void.

        The total is not extrapolated, so a round with absent sites takes a shorter step.
        """
        if not state["pairs.statistics"].all():
            return {}
        spectra = [decompose(term, state["model.pair_basis"], state["model.mass"]) for term in self._terms]
        length = float(self.sums.measure_lengths(state, np.array([[variances.sum() for variances, _ in spectra]]))[0])
        penalty = length * self._choose_penalty(state)
        ahead = state["pairs.ahead"]
        earlier = state["pairs.gradient"]
        rate = state["pairs.rate"]
        gradient = total.values - penalty * ahead
        self.sums.split(gradient).levels[self._share_levels(state, total.absent) == 0] = 0.0
        direction, last = (self._precondition(state, each, spectra, length, penalty) for each in (gradient, earlier))
        has_overshot = gradient @ last < -0.5 * (earlier @ last)
        if has_overshot:
            rate = rate / 2
        weights = ahead + rate * direction
        averaged = max(1.0, state["pairs.steps"][0] + 1 - self._steps // 3)
        return {
            "pairs.weights": weights,
            "pairs.ahead": weights + _MOMENTUM * (not has_overshot) * (weights - state["pairs.weights"]),
            "pairs.average": state["pairs.average"] + (weights - state["pairs.average"]) / averaged,
            "pairs.gradient": gradient * (not has_overshot),
            "pairs.rate": rate,
            "pairs.steps": state["pairs.steps"] + 1,
        }

    def read_fitted(self, state: State) -> Parts:
        """Return the averaged weights for the unscaled features, in the units of the fit."""
        return self.sums.scale(state, self.sums.split(state["pairs.average"]))

    def _choose_penalty(self, state: State) -> float:
        squares, slope = state["pairs.statistics"].tolist()
        noise = self._study.noise_at(self._fitting_share) ** 2
        if self._study.table.classes:
            return float((_PRIOR + _RIDGE * noise) * max(1.0, _AMPLE_SLOPE / slope))
        spread = min(1.0, 2 * np.sqrt(squares / state["fit.rows"][0]))  # small where residuals are hardly clipped
        return float(_PRIOR * spread + _RIDGE * noise * max(1.0, _AMPLE_SLOPE / slope))

    def _share_levels(self, state: State, absent: tuple[str, ...] = ()) -> Floats:
        """Return the share of all rows that each of `Parts.levels` has, without the absent sites."""
        if "fit.site_rows" not in state:
            return np.ones(1)
        rows = state["fit.site_rows"]
        return np.append(rows * [site not in absent for site in self._study.sites] / max(rows.sum(), 1e-12), 0.0)

    def _precondition(
        self, state: State, gradient: Floats, spectra: list[tuple[Floats, Floats]], length: float, penalty: float
    ) -> Floats:
        def estimate_curvature(variances: Floats, caution: float = 1.0) -> Floats:
            slope = float(state["pairs.statistics"][1])
            return slope * (_OVERLAP * variances / length + caution * _FLOOR * length) + 2 * penalty

        parts = self.sums.split(gradient.copy())
        (pair_scales, curve_scales) = self.sums.read_scales(state)
        for own, scale, pair in zip(parts.pairs, pair_scales, read_pairs(state, len(self._terms)), strict=True):
            (first, left), (second, right) = (spectra[column] for column in pair)
            own[:] = left @ (left.T @ own @ right / estimate_curvature(scale**2 * np.outer(first, second))) @ right.T
        for own, scale, (variances, directions) in zip(parts.curves, curve_scales, spectra, strict=True):
            own[:] = directions @ (own @ directions / estimate_curvature(scale**2 * variances))
        parts.levels[:] /= estimate_curvature(LEVEL**2 * length * self._share_levels(state), 0.2)
        return parts.join()
