"""A fitted regression: its status, its goodness of fit, and its predictions for parsed rows.

An *exact* fit is one without differential privacy. A term's confidence interval is *withheld* if it would be
unreliable. A term is *inseparable* if it is collinear with the site effects or with other inputs.
"""

import math
from collections import defaultdict
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Table
from fedbucket.table_models.regression import families
from fedbucket.table_models.regression.attendance import Attendance
from fedbucket.table_models.regression.cox import baseline_hazard
from fedbucket.table_models.regression.design import SITE, Design, count_parsed_rows
from fedbucket.table_models.regression.private_fit.responses import BoundedResponses
from fedbucket.table_models.regression.private_fit.state import ClippedState
from fedbucket.table_models.regression.state import RegressionState
from fedbucket.table_models.regression.status import USABLE, FitStatus, Withheld
from fedbucket.table_models.sums.learner import State
from fedbucket.table_models.sums.ranges import list_hidden_columns
from fedbucket.tables.rows.columns import Columns, Parsed
from fedbucket.tables.rows.encoding import Floats, range_ends

# Thresholds for the share of a term's variance that the site effects explain.
_INSEPARABLE_SHARE = 0.99  # above it, the interval is withheld
_NEARLY_INSEPARABLE_SHARE = 0.95  # above it, an interval that is already withheld is attributed to the site effects

# A term of an unfinished exact fit has settled if its last step and its standard error are below these limits, in
# standardised units. A larger error means that separation has left no information on the term.
_SETTLED_STEP = 1e-3
_SETTLED_ERROR = 5.0
_SINGULAR = 1e-9  # a smaller eigenvalue of a correlation matrix, or a smaller share of its eigenvector, counts as 0

_MIN_INFORMATION = 0.1  # the floor for the eigenvalues of the whitened information per row, which should be near 1
_PLAUSIBLE_SCALES = 6  # a value is reported as unusual if |value − centre| / scale exceeds this
_LARGEST_LOG = 700  # logarithms are capped here, because exp(710) overflows a float


class Goodness(NamedTuple):
    """The goodness of an exact fit, as statsmodels defines it.

    The dispersion is Pearson's χ² over the residual degrees of freedom. Cox's model has only a partial likelihood. A
    fit with a penalty or an inseparable term has no AIC. Unlike in statsmodels, a term without an estimate always
    counts as a parameter.
    """

    log_likelihood: float | None
    deviance: float | None
    aic: float | None
    dispersion: float | None


@dataclass(frozen=True)
class RegressionModel:
    """A generalised linear model or a survival model.

    Attributes:
        state: the tensors of `status.model_tensors`.
        cumulative_hazard: the baseline hazard up to a horizon, for standardised inputs of 0. None predicts hazard
            ratios instead of risks.
        site: the client whose intercept is used for predictions; None takes the mean of the sites' intercepts.
        attendance: the sites that are missing from each of its figures.
    """

    table: Table
    state: State
    cumulative_hazard: float | None = None
    site: str | None = None
    attendance: Attendance = Attendance()  # noqa: RUF009 - it is immutable

    @cached_property
    def design(self) -> Design:
        """The model's terms."""
        return Design(self.table)

    @property
    def tensors(self) -> RegressionState:
        """Named access to `state`."""
        return RegressionState(self.state)

    @property
    def status(self) -> FitStatus:
        """How the fit ended; raises ValueError for a damaged file."""
        return FitStatus(int(self.tensors.status))

    @property
    def is_noised(self) -> bool:
        """Whether the model was fitted under differential privacy."""
        return bool(self.tensors.is_noised)

    @property
    def fitted_rounds(self) -> int:
        """How many fitting rounds were completed."""
        return int(self.tensors.fitted_rounds)

    @property
    def was_not_counted(self) -> bool:
        """Whether a private fit went on although the round that counts its rows and outcomes was void."""
        return self.is_noised and self.fitted_rounds > 0 and not any(self.tensors.counts)

    @property
    def withheld(self) -> list[Withheld]:
        """For each term, why it has no interval although the fit converged, or `Withheld.GIVEN` if it has one."""
        codes = self.state.get("model.withheld", np.full(len(self.design.terms), Withheld.GIVEN))
        is_clipped_fit = "late.information" in self.state  # only the private `ClippedLearner` stores this tensor
        if is_clipped_fit and len(self.design.sites) > 1 and self.status == FitStatus.CONVERGED:
            shares = self._measure_site_collinearity()
            is_already_withheld = codes != Withheld.GIVEN
            is_collinear = shares > _INSEPARABLE_SHARE
            is_likely_cause = is_already_withheld & (shares > _NEARLY_INSEPARABLE_SHARE)
            codes = np.where(is_collinear | is_likely_cause, Withheld.INSEPARABLE, codes)
        if self.status == FitStatus.SEPARATED:
            codes = np.where((codes == Withheld.GIVEN) & ~self.is_settled, Withheld.SEPARATING, codes)
        for reason in (Withheld.SEPARATING, Withheld.INSEPARABLE):
            if (codes == reason).any():
                # Terms are fitted on standardised columns, but reported in the columns' own units. The conversion mixes
                # an interaction into its main effects, which then have no estimate either.
                conversion = self.design.to_own_units(self.state)  # shape (reported terms, fitted terms)
                codes = np.where((conversion[:, codes == reason] != 0).any(axis=1), reason, codes)
        # Replace any code that is not a member of `Withheld`.
        codes = np.where(np.isin(codes, list(Withheld)), codes, Withheld.NO_INFORMATION)
        return [Withheld(int(code)) for code in codes]

    @property
    def is_settled(self) -> NDArray[np.bool_]:
        """Marks the terms of an exact fit that have converged, even if others grow without limit."""
        fit = self.tensors
        steps = np.abs(fit.coefficients - self.state.get("fit.accepted", np.inf))  # where the last step started
        # Once a term has no information left, the steps are rounding errors, which can flag any other term too.
        is_lost = (fit.flagged != 0) & _find_uninformed(fit.covariance)
        return np.asarray((steps < _SETTLED_STEP) & (np.diag(fit.covariance) < _SETTLED_ERROR**2) & ~is_lost)

    @property
    def has_estimates(self) -> bool:
        """Whether the fit gives estimates. Under separation, the terms that do not diverge reach their limits."""
        if self.status == FitStatus.SEPARATED:
            return bool((np.equal(self.withheld, Withheld.GIVEN) & ~self.design.is_intercept).any())
        return self.status in USABLE

    def _measure_site_collinearity(self) -> Floats:
        """Return the share of each term's error variance that the site effects' errors explain; 0 for intercepts.

        An input that is constant within each site makes the information matrix singular, but noise hides the
        singularity. It can still be detected, because the term's estimation error is then almost a linear combination
        of the errors of the site effects.
        """
        fit = ClippedState(self.state)
        # Here, the slopes are all terms after the overall intercept. The intercepts among them are the site effects.
        is_site = self.design.is_intercept[1:]
        # The fit has learned a linear map, `whitening`, under which the mean information per row is about the identity.
        # `late_information` sums that whitened information over all rows, and over the last `tally.rounds` rounds.
        expected_information = fit.tally.rounds * fit.scale.rows
        eigenvalues, eigenvectors = np.linalg.eigh(fit.late_information / max(expected_information, 1.0))
        eigenvalues = np.maximum(eigenvalues, _MIN_INFORMATION)

        slope_count = len(is_site)
        whitened_to_slopes = fit.whitening.T[:slope_count]  # unlike the design, the fit puts the slopes first
        # errors·errorsᵀ is the slopes' block of the inverse information, which is proportional to their covariance.
        # So row i of `errors` expresses slope i's estimation error as a linear combination of independent errors.
        errors = whitened_to_slopes @ eigenvectors / np.sqrt(eigenvalues)

        # Project each slope's error onto the space that the site effects' errors span.
        site_basis, _ = np.linalg.qr(errors[is_site].T)  # shape (parameters, site effects)
        explained_variances = np.square(errors @ site_basis).sum(axis=1)
        variances = np.maximum(np.square(errors).sum(axis=1), 1e-100)  # the floor prevents a division by 0
        shares = explained_variances / variances
        return np.append(0.0, np.where(is_site, 0.0, shares))  # the leading 0 is for the overall intercept

    @property
    def goodness(self) -> Goodness | None:
        """The goodness of fit; None unless this is a converged exact fit with `regression.version` 2 or later."""
        is_measured = "model.goodness" in self.state and not self.is_noised and not self.table.has_only_curves
        if not is_measured or self.status != FitStatus.CONVERGED:
            return None
        has_all_terms = Withheld.INSEPARABLE not in self.withheld
        log_likelihood, deviance, pearson = self.tensors.goodness.tolist()
        rows = float(self.tensors.counts.rows)
        parameters = len(self.design.terms)
        if self.table.survival:
            parameters -= 1  # Cox's model has no intercept
        if self.table.family == "gaussian":
            deviance *= self.tensors.target_scale**2  # from the standardised target to the target's own units
            pearson = deviance  # in this family, both are the residual sum of squares
            if not 0 < deviance < math.inf:
                return None
            # The normal log-likelihood at its maximum is −n/2 · (log(2πσ²) + 1), with σ² = deviance / n.
            log_likelihood = -rows / 2 * (math.log(2 * math.pi * deviance / max(rows, 1)) + 1)

        aic = None
        if has_all_terms and not self.table.regression.ridge:  # AIC needs the unpenalised maximum likelihood
            aic = 2 * (parameters - log_likelihood)
        if self.table.survival:
            return Goodness(log_likelihood, deviance=None, aic=aic, dispersion=None)
        return Goodness(log_likelihood, deviance, aic, dispersion=pearson / max(rows - parameters, 1))

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        """The range of each numeric or date column: the schema's range, or else centre ± `_PLAUSIBLE_SCALES` scales."""
        columns = zip(self.design.numbers.items(), self.tensors.centres, self.tensors.scales, strict=True)
        ranges = {}
        for (name, column), centre, scale in columns:
            low = centre - _PLAUSIBLE_SCALES * scale
            high = centre + _PLAUSIBLE_SCALES * scale
            source = self.design.source(name)
            if source != name:  # the input is the logarithm of the column `source`
                low = math.exp(min(low, _LARGEST_LOG))
                high = math.exp(min(high, _LARGEST_LOG))
            ranges[source] = range_ends(column) if column.range else (low, high)
        return ranges | dict.fromkeys(self.hidden_ranges, (-math.inf, math.inf))

    @property
    def hidden_ranges(self) -> list[str]:
        """The inputs whose range the noise hides. Their centre and scale say nothing about their values."""
        return list_hidden_columns(self.state, self.table.unscaled)

    def outputs(self, parsed: Parsed) -> Floats:
        """Return probabilities, shape (n, 2); or means, hazard ratios or risks, shape (n, 1).

        A missing number counts as its column's centre, and an unknown category as the reference level. A hazard ratio
        is relative to a row with every number at its centre and every category at its reference. A row gets NaN unless
        its exposure, and each number whose logarithm is a term, is above 0.
        """
        parsed = self._add_site_column(parsed)
        linear = self.design.matrix(self.state, parsed) @ self.tensors.coefficients
        is_undefined = self.design.lacks_logarithm(parsed)
        return np.where(is_undefined[:, None], np.nan, self._apply_inverse_link(linear, parsed))

    def split_linear(self, row: Parsed) -> dict[tuple[str, ...], float]:
        """Return the terms of one row's linear predictor, without the intercept, keyed by the columns they read.

        Terms that read the same columns are added up. The site's effect has the empty key.
        """
        design = self.design
        parts = defaultdict[tuple[str, ...], float](float)
        term_values = design.matrix(self.state, self._add_site_column(row))[0]  # the matrix has a single row
        effects = term_values * self.tensors.coefficients
        for term, effect in zip(design.terms[1:], effects[1:].tolist(), strict=True):  # term 0 is the intercept
            columns = [design.source(factor.column) for factor in term if factor.column != SITE]
            distinct_columns = tuple(dict.fromkeys(columns))
            parts[distinct_columns] += effect
        return dict(parts)

    def _add_site_column(self, parsed: Parsed) -> Parsed:
        if self.site not in self.design.sites:  # without the SITE column, the mean of the sites' intercepts applies
            return parsed
        site_index = self.design.sites.index(self.site)
        return {**parsed, SITE: np.full(count_parsed_rows(parsed), site_index)}

    def _apply_inverse_link(self, linear: Floats, parsed: Parsed) -> Floats:
        """Convert linear predictors, shape (n,), to the values that `outputs` returns."""
        family = self.table.family
        if family is None:  # a survival model
            intercept = self.tensors.coefficients[0]
            ratios = families.mean_of("poisson", linear - intercept)  # the exponential, capped against overflow
            if self.cumulative_hazard is None:
                return ratios[:, None]
            risks = -np.expm1(-self.cumulative_hazard * ratios)
            return risks[:, None]
        offset = families.offset_of(self.design, parsed)
        offset_or_nan = np.where(np.isfinite(offset), offset, np.nan)  # an exposure of 0 has the offset −∞
        mean = families.mean_of(family, linear + offset_or_nan)
        if family == "binomial":  # `mean` is the probability of the positive class
            if self.table.positive_class == self.table.classes[0]:
                return np.column_stack([mean, 1 - mean])
            return np.column_stack([1 - mean, mean])
        if self.is_noised and self.table.has_level_round:  # as in the level round, so also in a validation
            mean = BoundedResponses(self.design).limit_counts(self.state, parsed, mean)
        # Undo the standardisation of a Gaussian target. A Poisson count has the centre 0 and the scale 1.
        return np.asarray(self.tensors.target_centre + self.tensors.target_scale * mean)[:, None]

    def at_horizon(self, horizon: float, own_rows: Columns | None = None) -> "RegressionModel":
        """Return the model that predicts the risk of an event up to `horizon`.

        Args:
            own_rows: a site's rows, from which a Cox model takes that site's baseline hazard.

        Raises:
            TaskError: this is not a survival model, the horizon lies beyond the data, or a Cox model has no rows.
        """
        survival = self.table.survival
        if survival is None:
            raise TaskError(f'a horizon needs table.model = "survival", got "{self.table.model}"')
        if self.table.has_only_curves:
            raise TaskError("this study has no inputs, so its survival curves are all that it predicts")
        # A private fit has estimated a constant baseline hazard for each interval of the grid. An exact fit is a Cox
        # model, which stores no baseline hazard.
        if self.is_noised:
            _check_horizon(horizon, survival.grid[-1], "the end of the agreed time grid")
            grid = np.array([0.0, *survival.grid])
            intercept = self.tensors.coefficients[0]
            rates = families.mean_of("poisson", intercept + self.tensors.log_hazards)  # a capped exponential
            interval_starts = grid[:-1]
            time_at_risk = np.clip(horizon - interval_starts, 0, np.diff(grid))  # within each interval
            return replace(self, cumulative_hazard=float(rates @ time_at_risk))

        if own_rows is None:
            raise TaskError(
                "this Cox model is stratified by site, so a risk needs your site's own baseline hazard: pass your "
                "client.toml with --client, or your table as `own_rows`"
            )
        rows = self.design.complete_rows(own_rows).values
        times = rows[survival.time]
        events = families.response_of(self.design, self.state, rows)
        if not events.any():
            raise TaskError("your site has no complete row with an event, so it has no baseline hazard")
        _check_horizon(horizon, float(times.max()), "your site's longest follow-up")
        hazard_ratios = replace(self, cumulative_hazard=None).outputs(rows)[:, 0]
        linear = np.log(hazard_ratios)
        return replace(self, cumulative_hazard=baseline_hazard(linear, times, events, horizon))


def _check_horizon(horizon: float, longest: float, limit_name: str) -> None:
    if not 0 < horizon <= longest:
        raise TaskError(f"horizon: expected a time above 0 and up to {longest:g}, {limit_name}, got {horizon:g}")


def _find_uninformed(covariance: Floats) -> NDArray[np.bool_]:
    """Mark the terms in the null space of a covariance that comes from the information's pseudo-inverse."""
    errors = np.sqrt(np.abs(np.diag(covariance)))
    errors[errors == 0] = 1.0
    eigenvalues, eigenvectors = np.linalg.eigh(covariance / errors[:, None] / errors)
    return np.asarray(np.square(eigenvectors[:, eigenvalues < _SINGULAR]).sum(axis=1) > _SINGULAR)
