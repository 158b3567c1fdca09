"""Compute a private regression's coefficients and their covariance, and decide which terms get no interval.

`ClippedLearner`, the private method from `regression.version` 2 on, calls this module at the coordinator. Its input is
the `Solution` of `clipped_newton`, whose docstring defines the whitening and the late rounds. A *term* is a column of
the design matrix, and a *point* is a vector of parameters. A *withheld* term is reported without an interval.
The array `withheld` holds each term's reason, or `Withheld.GIVEN` if the term does get an interval.

A point has `sums.slopes` slopes, followed by the intercept or by a survival model's log hazards. The fit uses
*balanced* terms, whose indicators are standardised: with two levels, they are −1 and 1 instead of 0 and 1.

The covariance has three parts: the empirical sandwich estimate, the privacy noise, and half the square of the last
Newton step, which allows for incomplete convergence. Version 3 adds an allowance for the part of the response's long
tail that clipping may have removed (`long_tails`). With a penalty on site effects, the estimate is corrected for that
penalty, and the square of that correction is added (`site_penalty`).

Numeric inputs are unbounded, so a few clipped rows can bias their slopes without showing in any count. To allow for
that, the variances from the noise and from the tail are doubled for numeric terms.
"""

from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.outsiders import NO_OUTSIDERS, Outsiders, find_pinned, make_pinning
from fedbucket.table_models.regression.private_fit.clipped_newton import Solution
from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.table_models.regression.private_fit.responses import BoundedResponses
from fedbucket.table_models.regression.private_fit.site_penalty import measure_reliance
from fedbucket.table_models.regression.private_fit.state import ClippedState
from fedbucket.table_models.regression.status import Withheld
from fedbucket.table_models.sums.learner import State
from fedbucket.tables.rows.encoding import Floats

# A term with a larger standard error is withheld, because the normal approximation fails. The error is on the log or
# logit scale. It refers to one level of a category, or to a change in a numeric input by its `scale`.
LARGEST_ERROR = 0.4
# The limit on the standard error that includes the allowance for a long tail. It is looser, because that allowance is
# noisy: `LARGEST_ERROR` would pass mainly the fits that underestimate the allowance, whose intervals are too narrow.
_LARGEST_TAIL_ERROR = 0.7
_LARGEST_REACH = 1000.0  # all intervals are withheld if an input has outliers beyond this multiple of its scale
_MAX_UNMEASURED_SHARE = 0.5  # a share of a term's variance; see `_judge_terms`
# The largest share of a term's precision that the penalty on site effects may supply.
_MAX_SITE_RELIANCE = 0.2
_MAX_INPUT_RELIANCE = 1 / 3
# A small count with noise is skewed on the log scale. `_widen` therefore multiplies a standard error by
# 1 + this rate × the standard error × the standard deviation of the noise, up to a limit.
_WIDENING_RATE = 4.0
_NEAR_THRESHOLD = 0.62  # an event's score counts as clipped if it exceeds this share of the clipping threshold
_MIN_INFORMATION = 0.5  # the smallest acceptable ratio of the measured information to the expected information
_PRIOR_SD = 0.4  # the prior standard deviation of a coefficient of `Design.balanced_matrix`, for `_shrink`
_CAUCHY_SCALE = 1.0  # the scale of that coefficient's Cauchy prior; chosen on public tables
_CONFLICT_LEVEL = 0.05  # the significance level at which slopes contradict the normal prior
_CAUCHY_ITERATIONS = 30


def publish_point(
    sums: ClippedSums, state: State, point: Floats, outsiders: Outsiders = NO_OUTSIDERS
) -> dict[str, Floats]:
    """Return the model's coefficients for the parameters in `point`."""
    table = sums.design.table
    point = make_pinning(sums.design, sums.pieces, outsiders) @ point
    coefficients = sums.design.from_balanced() @ _to_terms(sums) @ point
    # The fit divides exposures by `exposure_unit`. Convert the intercept back to the table's unit of exposure.
    coefficients[0] -= np.log(BoundedResponses(sums.design).exposure_unit(state))
    if table.survival is None:
        return {"model.coefficients": coefficients}
    # The fit measures time as a fraction of the whole grid. Convert the hazards back to the table's unit of time.
    log_hazards = point[sums.slopes :] - np.log(table.survival.grid[-1])
    return {"model.coefficients": coefficients, "model.log_hazards": log_hazards}


def conclude(
    sums: ClippedSums, state: State, solution: Solution, outsiders: Outsiders = NO_OUTSIDERS
) -> dict[str, Floats]:
    """Return the model's coefficients, their covariance, and why each term's interval is withheld."""
    design = sums.design
    fit = ClippedState(state)
    is_gaussian = design.table.family == "gaussian"
    pinning = make_pinning(design, sums.pieces, outsiders)
    to_terms = _to_terms(sums) @ pinning
    from_balanced = design.from_balanced()

    penalised = solution
    solution = _correct_for_site_penalty(penalised)

    bread = to_terms @ solution.bread  # shape (terms, parameters): maps a whitened score to a step in the terms
    sampling = _sandwich_covariance(bread, solution.meat)
    # A few clipped rows can bias a numeric term unnoticed, so its variance from the noise is doubled.
    numeric_inflation = np.where(np.outer(design.has_number, design.has_number), 2, 1)
    noise = bread @ solution.noise @ bread.T * numeric_inflation
    step = to_terms @ solution.step
    # Half the square of the last step allows for incomplete convergence.
    unconverged = np.outer(step, step) / 2
    covariance = from_balanced @ (sampling + noise + unconverged) @ from_balanced.T
    if penalised.site_shrinkage is not None:
        correction = from_balanced @ to_terms @ (solution.point - penalised.point)
        covariance = covariance + np.outer(correction, correction)
    withheld = _judge_terms(design, covariance, from_balanced @ step, from_balanced @ bread, solution.unmeasured)
    if penalised.site_shrinkage is not None:
        inverse_information = penalised.bread @ fit.whitening
        reliance = measure_reliance(from_balanced @ to_terms, inverse_information, penalised.site_shrinkage)
        withheld[design.is_intercept & (reliance > _MAX_SITE_RELIANCE)] = Withheld.NO_INFORMATION
        withheld[~design.is_intercept & (reliance > _MAX_INPUT_RELIANCE)] = Withheld.INSEPARABLE

    # Allow for a long tail of the response. `unseen` is the covariance of the score that clipping may have removed.
    tail_covariance = bread @ solution.unseen @ bread.T * numeric_inflation
    covariance = covariance + from_balanced @ tail_covariance @ from_balanced.T
    if sums.may_have_tail and not is_gaussian:
        is_precise = np.diag(covariance) < _LARGEST_TAIL_ERROR**2
        withheld[(withheld == Withheld.GIVEN) & ~is_precise] = Withheld.LONG_TAIL
    if sums.may_have_tail and _has_lost_information(fit):
        withheld[withheld == Withheld.GIVEN] = Withheld.NO_INFORMATION

    # `reach` is how far out the outliers lie, for each term except the intercept.
    if (fit.reach > _LARGEST_REACH).any():  # many rows are clipped away, which can bias every term
        withheld[:] = Withheld.OUTLIERS
    if not is_gaussian:
        # solution.bread·whitening is the inverse information, which is the model-based covariance of the parameters.
        # Both of its sides are converted from parameters to terms.
        model_covariance = from_balanced @ bread @ fit.whitening @ (from_balanced @ to_terms).T
        is_rare = _has_clipped_events(design, fit, model_covariance)
        withheld[is_rare & (withheld == Withheld.GIVEN)] = Withheld.NO_INFORMATION
        covariance = _widen(covariance, from_balanced @ noise @ from_balanced.T)

    withheld[find_pinned(design, outsiders)] = Withheld.GIVEN  # they are exactly 0
    withheld_slopes = np.flatnonzero(withheld[1:] != Withheld.GIVEN)  # term 0 is the intercept
    slope_covariance = (sampling + noise)[1:, 1:]
    point = _shrink(sums, solution._replace(point=pinning @ solution.point), withheld_slopes, slope_covariance)
    withheld = _withhold_dependents(design, state, withheld)
    return publish_point(sums, state, point) | {"model.covariance": covariance, "model.withheld": withheld}


def _correct_for_site_penalty(solution: Solution) -> Solution:
    """Return the solution without the first-order bias of the penalty on site effects."""
    if solution.site_shrinkage is None:
        return solution
    expansion = np.eye(len(solution.point)) + solution.site_shrinkage
    return solution._replace(point=expansion @ solution.point, bread=expansion @ solution.bread)


def _sandwich_covariance(bread: Floats, meat: Floats) -> Floats:
    """Return bread·meat·breadᵀ, where the meat is the covariance of the whitened score.

    Noise can give the meat negative eigenvalues. They are set to 0 first.
    """
    eigenvalues, eigenvectors = np.linalg.eigh(meat)  # meat = eigenvectors·diag(eigenvalues)·eigenvectorsᵀ
    scaled_eigenvectors = eigenvectors * np.maximum(eigenvalues, 0)
    return np.asarray(bread @ scaled_eigenvectors @ (bread @ eigenvectors).T)


def _to_terms(sums: ClippedSums) -> Floats:
    """Return the matrix that reorders the parameters, [slopes, intercepts], as the terms, [intercept, slopes].

    A survival model's intercept term is 0.
    """
    matrix = np.eye(sums.slopes + 1, sums.parameters, k=-1)  # slope i becomes term i + 1
    if sums.design.table.survival is None:
        matrix[0, sums.slopes] = 1.0
    return matrix


def _has_lost_information(fit: ClippedState) -> bool:
    """Return whether the late rounds measured far less information than the whitening expects.

    Then most rows were clipped, or the fit was still far from the solution, and no term's error can be trusted.
    """
    # If the whitening is right, each row adds about 1 to every eigenvalue of the whitened information.
    mean_eigenvalue = np.diag(fit.late_information).mean() / fit.tally.rounds  # averaged over the late rounds
    return bool(mean_eigenvalue < _MIN_INFORMATION * fit.scale.rows)


def _has_clipped_events(design: Design, fit: ClippedState, model_covariance: Floats) -> NDArray[np.bool_]:
    """Mark the levels with so few events that each event's score is close to being clipped.

    The whitened scores' squares add up to about `rows` in each direction. In the direction of a level with only k
    events, those events supply most of that sum: about rows / k each. The level's coefficient has a model-based
    variance of about 1 / k, so an event's whitened score is about √(rows × variance). Few events in the reference level
    raise that variance too, and so also mark the level.
    """
    variances = np.diag(model_covariance)
    is_level = ~design.has_number
    is_level[0] = False  # the intercept
    squared_scores = fit.scale.rows * variances
    clipping_threshold = fit.caps.score
    return np.asarray(is_level & (squared_scores > (_NEAR_THRESHOLD * clipping_threshold) ** 2))


def _widen(covariance: Floats, noise: Floats) -> Floats:
    """Return the covariance with larger errors for the terms that are both uncertain and noisy."""
    sd_products = np.sqrt(np.abs(np.diag(covariance) * np.diag(noise)))  # each term's total sd × its noise's sd
    factors = 1 + _WIDENING_RATE * np.minimum(sd_products, LARGEST_ERROR**2)
    return np.asarray(covariance * np.outer(factors, factors))


def _judge_terms(design: Design, covariance: Floats, step: Floats, bread: Floats, unmeasured: Floats) -> Floats:
    """Return a `Withheld` code for each standardised term. A term with NaN fails the checks, and is withheld.

    A term is TOO_WIDE if its error, including the last step, reaches `LARGEST_ERROR`. Gaussian models are exempt.
    It has NO_INFORMATION if at least `_MAX_UNMEASURED_SHARE` of its variance comes from the `unmeasured` directions,
    in which the noise exceeds the information. That share assumes a whitened score of equal variance in all directions.
    """
    withheld = np.full(len(step), Withheld.GIVEN, dtype=np.float64)
    if design.table.family != "gaussian":
        is_precise = np.diag(covariance) + np.square(step) < LARGEST_ERROR**2
        withheld[~is_precise] = Withheld.TOO_WIDE
    unmeasured_variances = np.square(bread @ unmeasured).sum(axis=1)  # (terms, parameters) @ (parameters, directions)
    total_variances = np.square(bread).sum(axis=1)
    is_measured = unmeasured_variances < _MAX_UNMEASURED_SHARE * total_variances
    withheld[~is_measured] = Withheld.NO_INFORMATION
    if design.table.survival is not None:
        withheld[0] = Withheld.GIVEN  # the intercept is not reported
    return withheld


def _withhold_dependents(design: Design, state: State, withheld: Floats) -> Floats:
    """Also withhold each term that depends on a withheld term.

    Converting to the columns' own units mixes slopes into the intercept, and interactions into their main effects.
    """
    # depends_on[i, j] is whether the reported term i uses the fitted term j.
    depends_on = (design.to_own_units(state) != 0) | (design.from_balanced() != 0)
    has_interval = withheld == Withheld.GIVEN
    depends_on_withheld = depends_on[:, ~has_interval].any(axis=1)
    return np.where(has_interval & depends_on_withheld, Withheld.DEPENDS_ON_WITHHELD, withheld)


def _shrink(sums: ClippedSums, solution: Solution, slope_indices: NDArray[np.intp], covariance: Floats) -> Floats:
    """Return the parameters with the given slopes at their posterior mean, so that predictions are less noisy.

    The intercepts are adjusted, so that the mean linear predictor does not change.
    """
    if not len(slope_indices):
        return solution.point
    table = sums.design.table
    dispersion = solution.dispersion if table.family == "gaussian" else 1.0
    error_covariance = covariance[np.ix_(slope_indices, slope_indices)]
    slopes = solution.point[slope_indices]
    prior_variances: Floats = np.full(len(slopes), _PRIOR_SD**2 * dispersion)
    if table.regression.prior == "cauchy" and _has_strong_slope(slopes, error_covariance + np.diag(prior_variances)):
        prior_variances = _fit_cauchy_variances(slopes, error_covariance, _CAUCHY_SCALE**2 * dispersion)
    marginal_covariance = error_covariance + np.diag(prior_variances)

    point = solution.point.copy()
    # Under a normal prior with mean 0, an estimate loses the share of its variance that is due to error.
    change = -error_covariance @ np.linalg.pinv(marginal_covariance, hermitian=True) @ point[slope_indices]
    point[slope_indices] += change
    point[sums.slopes :] -= solution.means[slope_indices] @ change
    return point


def _has_strong_slope(slopes: Floats, marginal_covariance: Floats) -> bool:
    """Return whether a slope is significantly larger than its error and the normal prior explain, given the others.

    Without such evidence, a Cauchy prior would only leave more noise in weak slopes.
    """
    precision = np.linalg.pinv(marginal_covariance, hermitian=True)
    critical_value = NormalDist().inv_cdf(1 - _CONFLICT_LEVEL / 2 / len(slopes))  # two-sided, with Bonferroni's bound
    return bool(np.any((precision @ slopes) ** 2 > critical_value**2 * np.diag(precision)))


def _fit_cauchy_variances(slopes: Floats, error_covariance: Floats, squared_scale: float) -> Floats:
    """Return the variances of the normal priors that approximate a Cauchy prior on each slope.

    A Cauchy distribution is a mixture of normals. Expectation-maximisation finds each slope's variance in that mixture.
    The variance grows with the evidence that the slope is large, so a strong effect keeps most of its size.
    """
    variances = squared_scale + slopes**2
    for _ in range(_CAUCHY_ITERATIONS):
        marginal_precision = np.linalg.pinv(error_covariance + np.diag(variances), hermitian=True)
        retained = variances[:, None] * marginal_precision
        posterior_means = retained @ slopes
        posterior_variances = np.diag(retained @ error_covariance)
        variances = (squared_scale + posterior_means**2 + posterior_variances) / 2
    return variances
