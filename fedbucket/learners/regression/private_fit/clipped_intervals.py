"""The coefficients of a private regression from version 2 on, their covariance, and the terms without an interval.

The covariance is the empirical sandwich, plus the noise, plus half the squared last step, which shows how far the fit
had settled. A number has no bound, so a few clipped rows can matter to its slope unseen: its noise counts twice.
Version 3 adds what a long tail of the response may have lost (`long_tails`), which also counts twice for a number.
"""

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.regression.design import Design
from fedbucket.learners.regression.private_fit.clipped_newton import FitScale, LateTally, Solution
from fedbucket.learners.regression.private_fit.clipped_sums import Caps, ClippedSums
from fedbucket.learners.regression.private_fit.responses import BoundedResponses
from fedbucket.learners.regression.status import Withheld
from fedbucket.learners.sums.learner import State
from fedbucket.tables.rows.encoding import Floats

LARGEST_ERROR = 0.4  # on a log or logit scale, per level or per scale. Beyond it, the normal approximation fails
# With the allowance for a long tail. A lower limit would leave mainly the studies that happened not to see the tail.
_LARGEST_TAIL_ERROR = 0.7
_LARGEST_REACH = 1000.0  # scales
_CURVATURE = 4.0  # widening per squared error: on a log scale, noise in a small count is skewed
_NEAR_THRESHOLD = 0.62
_LEAST_INFORMATION = 0.5  # of that which the whitening expects
_PRIOR_SD = 0.4  # of a balanced coefficient, towards which withheld terms are shrunk


def publish_point(sums: ClippedSums, state: State, point: Floats) -> dict[str, Floats]:
    """Return the model's coefficients for the parameters in `point`."""
    table = sums.design.table
    coefficients = sums.design.from_balanced() @ _to_terms(sums) @ point
    coefficients[0] -= np.log(BoundedResponses(sums.design).exposure_unit(state))
    if table.survival is None:
        return {"model.coefficients": coefficients}
    log_hazards = point[sums.slopes :] - np.log(table.survival.grid[-1])
    return {"model.coefficients": coefficients, "model.log_hazards": log_hazards}


def conclude(sums: ClippedSums, state: State, solution: Solution) -> dict[str, Floats]:
    """Return the model's coefficients, their covariance, and why each term's interval is withheld."""
    design = sums.design
    to_terms = _to_terms(sums)
    standardise = design.from_balanced()
    bread = to_terms @ solution.bread
    values, vectors = np.linalg.eigh(solution.meat)
    sampling = bread @ (vectors * np.maximum(values, 0)) @ (bread @ vectors).T
    twice_for_numbers = 1 + np.outer(design.has_number, design.has_number)
    noise = bread @ solution.noise @ bread.T * twice_for_numbers
    step = to_terms @ solution.step
    covariance = standardise @ (sampling + noise + np.outer(step, step) / 2) @ standardise.T
    withheld = _judge_terms(design, covariance, standardise @ step, standardise @ bread, solution.unmeasured)
    covariance = covariance + standardise @ (bread @ solution.unseen @ bread.T * twice_for_numbers) @ standardise.T
    if sums.allows_for_tail and design.table.family != "gaussian":
        withheld[(withheld == Withheld.GIVEN) & ~(np.diag(covariance) < _LARGEST_TAIL_ERROR**2)] = Withheld.LONG_TAIL
    if sums.allows_for_tail and _has_lost_information(state):
        withheld[withheld == Withheld.GIVEN] = Withheld.NO_INFORMATION
    if (state["fit.reach"] > _LARGEST_REACH).any():  # many rows are clipped away, which concerns every term
        withheld[:] = Withheld.OUTLIERS
    if design.table.family != "gaussian":
        is_rare = _has_clipped_events(design, state, standardise @ bread, standardise @ to_terms)
        withheld[is_rare & (withheld == Withheld.GIVEN)] = Withheld.NO_INFORMATION
        covariance = _widen(covariance, standardise @ noise @ standardise.T)
    point = _shrink(sums, solution, np.flatnonzero(withheld[1:]), (sampling + noise)[1:, 1:])
    withheld = _withhold_dependents(design, state, withheld)
    return publish_point(sums, state, point) | {"model.covariance": covariance, "model.withheld": withheld}


def _to_terms(sums: ClippedSums) -> Floats:
    """Return the matrix that puts the parameters in the order of the terms. A survival model's intercept is 0."""
    matrix = np.eye(sums.slopes + 1, sums.parameters, -1)
    if sums.design.table.survival is None:
        matrix[0, sums.slopes] = 1.0
    return matrix


def _has_lost_information(state: State) -> bool:
    """Return whether the late rounds measured far less information than the whitening expects.

    Then most rows were clipped, or the fit was still far from the solution, and no term's error can be trusted.
    """
    mean_eigenvalue = np.diag(state["late.information"]).mean() / LateTally(*state["late.tally"]).rounds
    return bool(mean_eigenvalue < _LEAST_INFORMATION * FitScale(*state["fit.scale"]).rows)


def _has_clipped_events(design: Design, state: State, bread: Floats, to_terms: Floats) -> NDArray[np.bool_]:
    """Return the levels that, or whose reference, have so few events that each one's score is near the threshold.

    Such an event has a whitened score of about √(rows × the term's model-based variance).
    """
    variances = np.diag(bread @ state["fit.whitening"] @ to_terms.T)
    is_level = ~design.has_number & (np.arange(len(variances)) > 0)
    rows = FitScale(*state["fit.scale"]).rows
    threshold = Caps(*state["fit.caps"]).score
    return np.asarray(is_level & (rows * variances > (_NEAR_THRESHOLD * threshold) ** 2))


def _widen(covariance: Floats, noise: Floats) -> Floats:
    """Return the covariance with larger errors for the terms that are both uncertain and noisy."""
    squares = np.sqrt(np.abs(np.diag(covariance) * np.diag(noise)))
    factors = 1 + _CURVATURE * np.minimum(squares, LARGEST_ERROR**2)
    return np.asarray(covariance * np.outer(factors, factors))


def _judge_terms(design: Design, covariance: Floats, step: Floats, bread: Floats, unmeasured: Floats) -> Floats:
    """Return a `Withheld` for each standardised term."""
    withheld = np.zeros(len(step))
    if design.table.family != "gaussian":
        withheld[~(np.diag(covariance) + np.square(step) < LARGEST_ERROR**2)] = Withheld.TOO_WIDE
    in_noise = np.square(bread @ unmeasured).sum(axis=1)
    withheld[~(in_noise < np.square(bread).sum(axis=1) / 2)] = Withheld.NO_INFORMATION
    if design.table.survival is not None:
        withheld[0] = Withheld.GIVEN  # it is not reported
    return withheld


def _withhold_dependents(design: Design, state: State, withheld: Floats) -> Floats:
    """Withhold also the terms that a withheld one enters, in the columns' own units: intercepts and main effects."""
    enters = (design.to_own_units(state) != 0) | (design.from_balanced() != 0)
    return np.where((withheld == 0) & enters[:, withheld > 0].any(axis=1), Withheld.DEPENDS_ON_WITHHELD, withheld)


def _shrink(sums: ClippedSums, solution: Solution, slopes: NDArray[np.intp], covariance: Floats) -> Floats:
    """Return the point with these slopes at their posterior mean, so that their noise does not spoil predictions.

    The intercepts move along, so that the mean prediction stays.
    """
    if not len(slopes):
        return solution.point
    prior_variance = _PRIOR_SD**2 * (solution.dispersion if sums.design.table.family == "gaussian" else 1.0)
    errors = covariance[np.ix_(slopes, slopes)]
    point = solution.point.copy()
    change = -errors @ np.linalg.pinv(errors + prior_variance * np.eye(len(slopes)), hermitian=True) @ point[slopes]
    point[slopes] += change
    point[sums.slopes :] -= solution.means[slopes] @ change
    return point
