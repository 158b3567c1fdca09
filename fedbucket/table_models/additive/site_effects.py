"""Give each site its own offset from the additive model's intercept.

The site is fitted with the curves as one more categorical input, which each client fills in itself. The sites' rows are
counted in the *marginal round*, which counts each column's histogram before the fit.
"""

import math
from dataclasses import replace

import numpy as np

from fedbucket.protocol.settings import Category
from fedbucket.table_models.additive.basis import Block
from fedbucket.table_models.additive.fit_sums import FitLayout
from fedbucket.table_models.additive.model import SITE_TENSOR
from fedbucket.table_models.additive.nodes import Term, terms_of
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State, StudyParameters, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

SITE = ""  # the key of each row's site among the parsed columns. No column has this name
_INDICATOR_SCALE = 0.75  # the value of a site's indicator, where the constant feature is 1
_COUNT_SHARE = 0.03  # the share of the marginal round's budget that counts each site's rows
_PSEUDO_COUNT = 0.5  # added to the rows of each class
_MIN_VARIANCE = 1e-6  # the floor of an outcome's variance, for a very rare class
# Candidates for the standard deviation of the true site effects, as multiples of the smallest standard error.
_CANDIDATE_SPREADS = np.geomspace(0.1, 1000, 60)


class SiteEffects:
    """Adds the site effects to the marginal round, to the fitting rounds and to the published model.

    Args:
        last: the block of features of the last input column. The sites' features come after it.
    """

    def __init__(self, study: StudyParameters, last: Block) -> None:
        self._study = study
        self.count = len(study.sites)
        # Row i holds the features of site i. The extra last row is all 0, and means "no site".
        matrix = _INDICATOR_SCALE * np.eye(self.count + 1, self.count)
        term = Term(SITE, Category(kind="category", levels=study.sites), slice(0, self.count + 1))
        features = slice(last.features.stop, last.features.stop + self.count)
        stored = slice(last.stored.stop, last.stored.stop + matrix.size)  # the matrix's place in the flat basis
        self.block = Block(term, features, stored, fixed=matrix)

    def initial_state(self) -> State:
        """Return the initial tensors, which assume sites of equal size."""
        return {
            "fit.site_rows": np.full(self.count, self._study.rows / self.count),
            "fit.site_rounds": np.zeros(self.count),
        }

    def mark(self, rows: Columns, client: str | None) -> Columns:
        """Add a column with the client's index in the roster. None gets the extra index that has no effect."""
        site_index = self.count if client is None else self._study.sites.index(client)
        return replace(rows, values={**rows.values, SITE: np.full(len(rows), site_index)})

    def append_counts(self, marginals: Floats, rows: Columns) -> Floats:
        """Append each site's row count to the sum of the marginal round."""
        counts = np.bincount(rows.values[SITE], rows.weights, self.count + 1)[:-1]  # drop the count of "no site"
        # The squares of the two factors add up to 1, so a row still adds a norm of at most 1.
        marginal_factor = math.sqrt(1 - _COUNT_SHARE)
        count_factor = math.sqrt(_COUNT_SHARE)
        return np.append(marginal_factor * marginals, count_factor * counts)

    def take_counts(self, total: Total) -> tuple[State, Total]:
        """Split the marginal round's total into the sites' row counts (as a state tensor) and the remaining total.

        The rows that the absent sites have declared are divided equally among those sites.
        """
        # `append_counts` scaled each part by the square root of its share, which is undone here.
        # Noise can make a count negative, so each count is raised to at least half the noise's standard deviation.
        scaled_counts = np.maximum(total.values[-self.count :], total.noise_sd / 2)
        row_counts = scaled_counts / math.sqrt(_COUNT_SHARE)
        # `coverage` is the share of the declared rows that the answering sites hold.
        is_absent = self.find_absent(total)
        all_rows: float = self._study.rows
        if total.outsiders:  # the declared number includes their rows
            all_rows = row_counts[~is_absent].sum() / total.coverage
        absent_rows = (1 - total.coverage) * all_rows
        row_counts[is_absent] = absent_rows / max(len(total.absent), 1)
        row_counts[[site in total.outsiders for site in self._study.sites]] = 0.0

        marginal_scale = math.sqrt(1 - _COUNT_SHARE)
        scaled_marginals = total.values[: -self.count]
        marginals = replace(total, values=scaled_marginals / marginal_scale, noise_sd=total.noise_sd / marginal_scale)
        return {"fit.site_rows": row_counts}, marginals

    def find_absent(self, total: Total) -> np.ndarray:
        """Return for each site whether the total lacks its rows."""
        return np.array([site in total.absent or site in total.outsiders for site in self._study.sites])

    def hold_absent(self, layout: FitLayout, state: State, total: Total) -> Total:
        """Adjust a fitting round's total so that the Newton step does not change the intercept of an absent site.

        An absent site gets no gradient, and the largest curvature that its rows could have. With differential privacy,
        the gradient is not scaled up to compensate for the absent rows. The private solver reuses one curvature matrix
        in several rounds, so a scaled gradient would make the present sites' effects overshoot.
        """
        if not total.absent and not total.outsiders:
            return total
        # The gradient has the shape (features, outputs), and the curvature (matrices, features, features).
        # The statistic is one more sum over the rows, which measures how well the model fits them.
        gradient, statistic, curvature = layout.unpack(total.values)
        fit = AdditiveState(state)
        first_site = self.block.features.start
        is_private = self._study.noise_sd > 0
        # A row's curvature matrix is this factor times x·xᵀ, where x holds the row's features.
        curvature_per_row = 1.0
        if is_private:
            # The features are the constant (index 0), the input columns' features, and then the sites. Scale the input
            # columns' block up to all sites' rows. The loop below adds the absent rows to the constant and the sites.
            curvature[:, 1:first_site, 1:first_site] /= total.coverage
            # A private sum scales each row's features to norm 1. `feature_norm` is their typical norm before that.
            curvature_per_row = 1 / fit.feature_norm**2

        for site_index in np.flatnonzero(self.find_absent(total)):
            # Stand in for the site's rows with rows whose only features are the constant and the site's indicator.
            features = np.zeros(layout.features)
            features[0] = 1.0
            features[first_site + site_index] = _INDICATOR_SCALE
            curvature += curvature_per_row * fit.site_rows[site_index] * np.outer(features, features)
            gradient[first_site + site_index] = 0.0

        if not is_private:
            return replace(total, values=layout.pack(gradient, statistic, curvature))
        # The solver divides a total by its coverage. Report full coverage, so that the gradient stays unscaled, and
        # scale up the statistic and the noise here instead.
        values = layout.pack(gradient, statistic / total.coverage, curvature)
        return Total(values, total.noise_sd / total.coverage, coverage=1.0)

    def publish(self, state: State, corrections: Floats) -> tuple[Floats, State]:
        """Return the row-weighted mean of the sites' offsets, and each site's `SITE_TENSOR`, in the target's unit.

        Args:
            corrections: shape (sites, outputs): what fitting the pairwise interactions has added to the sites' offsets.
        """
        fit = AdditiveState(state)
        rows = np.where(fit.site_rounds > 0, fit.site_rows, 0.0)  # 0 for a site that answered no fitting round
        offsets = _INDICATOR_SCALE * fit.average_weights[self.block.features] + corrections
        total_rows = max(rows.sum(), 1e-12)  # above 0 even if no site has answered yet
        mean_offset = (rows @ offsets) / total_rows
        effects = np.zeros_like(offsets)
        is_known = rows > 0
        effects[is_known] = offsets[is_known] - mean_offset
        if effects.shape[1] > 1:
            # Centre each site's effects over the classes, because a common shift of logits changes no probability.
            effects -= effects.mean(axis=1, keepdims=True)

        standard_errors = self._estimate_errors(fit, rows)
        # Shrink only a private fit's effects. The exact solver has already shrunk them through its penalty.
        if self._study.noise_sd > 0 and is_known.any():
            effects[is_known] = _shrink(effects[is_known], standard_errors[is_known])

        scale = fit.target_scale
        estimates = np.column_stack([rows, scale * standard_errors, scale * effects])  # the fields of `FittedSite`
        tensors = {SITE_TENSOR + site: tensor for site, tensor in zip(self._study.sites, estimates, strict=True)}
        return scale * mean_offset, tensors

    def _estimate_errors(self, fit: AdditiveState, rows: Floats) -> Floats:
        """Return the approximate standard error of each effect from sampling and noise, shape (sites, 1)."""
        table = self._study.table
        if table.classes:
            *_inputs, target = terms_of(table)
            histogram = fit.mass[target.nodes]  # the estimated rows of each class, and then of unlisted values
            counts = histogram[:-1] + _PSEUDO_COUNT
            shares = counts / counts.sum()
            variance = max(float(np.mean(shares * (1 - shares))), _MIN_VARIANCE)
            slope = variance  # under the logit link, a probability's derivative equals its variance
        else:
            slope = 1.0
            # Assume half the clipping threshold, but at most 1, the standard deviation of a standardised target.
            typical_residual = min(fit.threshold / 2, 1.0)
            variance = typical_residual**2
        # The noise in a site's sum of residuals. The clients sent each residual divided by `threshold` and by about
        # `feature_norm`, and multiplied by the site's indicator. That scaling is undone here.
        noise_sd = self._study.noise_sd * fit.threshold * fit.feature_norm / _INDICATOR_SCALE
        rows = np.maximum(rows, 1.0)  # a site that has not answered has 0 rows
        # The fit moves a site's effect until that sum is about 0. The effect's error is therefore the sum's error, from
        # sampling and noise, divided by the sum's derivative with respect to the effect, which is rows × slope.
        gradient_sds = np.sqrt(rows * variance + noise_sd**2)
        return np.asarray(gradient_sds / (rows * slope))[:, None]


def _shrink(effects: Floats, errors: Floats) -> Floats:
    """Shrink the effects towards 0 by empirical Bayes, given their standard errors `errors`.

    No effect moves by more than its standard error, so that one unusual site among many similar ones stays unusual.
    """
    # Average the shrinkage over the candidate spreads of the true effects, weighted by each candidate's likelihood.
    # `effects` has the shape (sites, outputs), and `variances` (spreads, sites, 1).
    spreads = _CANDIDATE_SPREADS * errors.min()
    variances = errors**2 + spreads[:, None, None] ** 2
    deviances = (np.log(variances) + effects**2 / variances).sum(axis=(1, 2))
    likelihoods = np.exp((deviances.min() - deviances) / 2)  # a deviance is −2·log(likelihood)
    shrinkage = np.average(errors**2 / variances, axis=0, weights=likelihoods)
    return np.asarray(effects - np.clip(shrinkage * effects, -errors, errors))
