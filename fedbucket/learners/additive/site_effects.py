"""An effect per site. It is fitted with the curves, as one more category whose level each client fills in itself."""

import math
from dataclasses import replace

import numpy as np

from fedbucket.learners.additive.basis import Block
from fedbucket.learners.additive.fit_sums import FitLayout
from fedbucket.learners.additive.model import SITE_TENSOR
from fedbucket.learners.additive.nodes import Term, terms_of
from fedbucket.learners.sums.learner import State, Study, Total
from fedbucket.protocol.settings import Category
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

SITE = ""  # the key of each row's site among the parsed columns. No column has this name
_HEIGHT = 0.75  # of a site's indicator, beside the constant feature 1
_COUNT_SHARE = 0.03  # of the round that counts values
_SPREADS = np.geomspace(0.1, 1000, 60)  # possible spreads of the true effects, in their smallest standard error


class SiteEffects:
    """The sites' part of the rounds.

    Args:
        last: the block of the last input, which the sites' features follow.
    """

    def __init__(self, study: Study, last: Block) -> None:
        self._study = study
        self.count = len(study.sites)
        matrix = _HEIGHT * np.eye(self.count + 1, self.count)
        term = Term(SITE, Category(kind="category", levels=study.sites), slice(0, self.count + 1))
        features = slice(last.features.stop, last.features.stop + self.count)
        self.block = Block(term, features, slice(last.stored.stop, last.stored.stop + matrix.size), matrix)

    def initial_state(self) -> State:
        """Return each site's assumed rows, and that none has been in a fitting round."""
        return {
            "fit.site_rows": np.full(self.count, self._study.rows / self.count),
            "fit.site_rounds": np.zeros(self.count),
        }

    def mark(self, rows: Columns, client: str | None) -> Columns:
        """Return the rows with their site's place on the roster. Without a site, they get the place after the last."""
        place = self.count if client is None else self._study.sites.index(client)
        return replace(rows, values={**rows.values, SITE: np.full(len(rows), place)})

    def append_counts(self, marginals: Floats, rows: Columns) -> Floats:
        """Return the sum of the round that counts values, with the rows of each site."""
        counts = np.bincount(rows.values[SITE], rows.weights, self.count + 1)[:-1]
        return np.append(math.sqrt(1 - _COUNT_SHARE) * marginals, math.sqrt(_COUNT_SHARE) * counts)

    def take_counts(self, total: Total) -> tuple[State, Total]:
        """Return each site's rows, and the total without them. Absent sites share the rows that they have declared."""
        rows = np.maximum(total.values[-self.count :], total.noise_sd / 2) / math.sqrt(_COUNT_SHARE)
        rows[self.find_absent(total)] = (1 - total.coverage) * self._study.rows / max(len(total.absent), 1)
        kept = math.sqrt(1 - _COUNT_SHARE)
        rest = replace(total, values=total.values[: -self.count] / kept, noise_sd=total.noise_sd / kept)
        return {"fit.site_rows": rows}, rest

    def find_absent(self, total: Total) -> np.ndarray:
        """Return for each site whether the total lacks its rows."""
        return np.array([site in total.absent for site in self._study.sites])

    def hold_absent(self, layout: FitLayout, state: State, total: Total) -> Total:
        """Return a fitting round's total such that the step leaves the level of each absent site where it is.

        Such a site gets no gradient, and the largest curvature that its rows could have. Under privacy a curvature
        serves several rounds, so the gradient is not extrapolated: the present sites' effects would overshoot.
        """
        if not total.absent:
            return total
        gradient, statistic, curvature = layout.unpack(total.values)
        first = self.block.features.start
        is_private = self._study.noise_sd > 0
        if is_private:
            curvature[:, 1:first, 1:first] /= total.coverage
        for place in np.flatnonzero(self.find_absent(total)):
            features = np.zeros(layout.features)
            features[[0, first + place]] = 1.0, _HEIGHT
            per_row = 1 / state["fit.length"][0] ** 2 if is_private else 1.0
            curvature += per_row * state["fit.site_rows"][place] * np.outer(features, features)
            gradient[first + place] = 0.0
        if not is_private:
            return replace(total, values=layout.pack(gradient, statistic, curvature))
        return Total(layout.pack(gradient, statistic / total.coverage, curvature), total.noise_sd / total.coverage)

    def publish(self, state: State, corrections: Floats) -> tuple[Floats, State]:
        """Return the sites' average level, and each site's tensor, both in the target's unit.

        Args:
            corrections: shape (sites, outputs): what later rounds have added to the fitted levels.
        """
        rows = state["fit.site_rows"] * (state["fit.site_rounds"] > 0)
        levels = _HEIGHT * state["fit.average"][self.block.features] + corrections
        average = rows @ levels / max(rows.sum(), 1e-12)
        effects = np.zeros_like(levels)
        is_known = rows > 0
        effects[is_known] = levels[is_known] - average
        if effects.shape[1] > 1:  # a shift of all logits means nothing
            effects -= effects.mean(axis=1, keepdims=True)
        errors = self._estimate_errors(state, rows)
        if self._study.noise_sd and is_known.any():  # without noise, the fit has estimated their penalty
            effects[is_known] = _shrink(effects[is_known], errors[is_known])
        scale = state["fit.target"][1]
        tensors = zip(self._study.sites, np.column_stack([rows, scale * errors, scale * effects]), strict=True)
        return scale * average, {SITE_TENSOR + site: tensor for site, tensor in tensors}

    def _estimate_errors(self, state: State, rows: Floats) -> Floats:
        """Return the approximate standard error of each effect from sampling and noise, shape (sites, 1)."""
        table = self._study.table
        threshold = float(state["fit.threshold"][0])
        if table.classes:
            counts = state["model.mass"][terms_of(table)[-1].nodes][:-1] + 0.5
            shares = counts / counts.sum()
            slope = variance = max(float(np.mean(shares * (1 - shares))), 1e-6)
        else:
            slope = 1.0
            variance = min(threshold / 2, 1.0) ** 2
        noise_sd = self._study.noise_sd * threshold * state["fit.length"][0] / _HEIGHT
        rows = np.maximum(rows, 1.0)
        return np.asarray(np.sqrt(rows * variance + noise_sd**2) / (rows * slope))[:, None]


def _shrink(effects: Floats, errors: Floats) -> Floats:
    """Return the effects drawn towards 0, as far as their errors explain their spread (empirical Bayes).

    None moves by more than its standard error, so that one unusual site among many similar ones keeps its effect.
    """
    variances = errors**2 + (_SPREADS * errors.min())[:, None, None] ** 2
    deviances = (np.log(variances) + effects**2 / variances).sum(axis=(1, 2))
    likelihoods = np.exp((deviances.min() - deviances) / 2)
    shrinkage = np.average(errors**2 / variances, axis=0, weights=likelihoods)
    return np.asarray(effects - np.clip(shrinkage * effects, -errors, errors))
