"""The *level round* of a private logistic or Poisson fit, which moves its intercept until the predicted total is right.

A fit without noise predicts exactly the observed total. A private fit clips the scores of rows with extreme inputs, and
shrinks its withheld slopes, so it can miss that total. The level round evaluates the published coefficients. It
releases only two sums, whose bound does not depend on a row's inputs, so it is precise with a small part of the budget.

A *unit* is a row, or all rows of one person. Nothing limits a person's rows, so with persons a third sum shows how much
the bound has cut off. A logistic model's total is that of its rarer class.
"""

import math
from dataclasses import dataclass

import numpy as np

from fedbucket.protocol.sums import SumRound
from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.table_models.regression.private_fit.responses import BoundedResponses
from fedbucket.table_models.regression.private_fit.state import ClippedState, Level
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

LEVEL_SHARE = 0.08  # of the study's budget
LARGEST_TOTAL_ERROR = 0.1  # relative to the total, so that an error of a quarter takes 2.5 standard deviations
# The weight of a unit's variance, beside 1 for its residual. Few rows' pairs are then longer than the outcome's bound.
_VARIANCE_WEIGHTS = {"binomial": 2.0, "poisson": 0.5}
_CAP_LIMITS = (1e-12, 1e12)  # the parent may send any cap
_EXCESS_SHARE = 0.25  # of the round's budget, for the third sum
_PERSON_CAP_FACTOR = 0.5  # the fit's threshold has a wide margin, which that sum makes needless
_SMALLEST_FACTOR = 0.2
_SIGNIFICANT_SDS = 2.0


@dataclass(frozen=True)
class LevelRound:
    """The sites' sum and the coordinator's step.

    Attributes:
        counted_noise_sd: the standard deviation of the noise in the responses that the totals round has counted.
    """

    sums: ClippedSums
    counted_noise_sd: float

    @property
    def planned(self) -> SumRound:
        """The length of the round's sum, and its share of the budget."""
        return SumRound("level", len(self._scales), LEVEL_SHARE)

    def initial_state(self) -> dict[str, Floats]:
        """Return the tensors before the first round."""
        return {"level.cap": np.array([self.sums.largest_response]), "level.result": np.array(Level(0.0, 0.0))}

    def choose_cap(self, state: State) -> dict[str, Floats]:
        """Return the bound on a unit's pair of sums: the residual at which the fit clips a unit with typical inputs."""
        fit = ClippedState(state)
        to_intercept = np.linalg.inv(fit.whitening)[-1]
        # After whitening, a residual of one standard deviation gives a squared norm of about 1 per parameter.
        response_sd = np.linalg.norm(to_intercept)
        cap = fit.caps.score * response_sd / math.sqrt(self.sums.parameters)
        bound = self.sums.largest_response
        if self.sums.design.table.person is None:  # a single row's residual stays within the outcome's bound
            cap = min(cap, bound)
        else:
            cap *= _PERSON_CAP_FACTOR
        cap = max(cap, min(bound, 1.0))  # one event
        return {"level.cap": np.array([cap])}

    def sum_rows(self, state: State, rows: Columns) -> Floats:
        """Return the sums of the residuals, of the variances and, with persons, of the *excess* that was clipped.

        Each unit's weighted pair is clipped to the cap. Its excess is measured in caps, and counts as at most 1.
        """
        pairs, unit_weights = self.sums.measure_level({**state, "fit.point": self._read_point(state)}, rows)
        vectors = self._weights[:, None] * pairs
        cap = _read_cap(state)
        divisors = np.maximum(np.hypot(*vectors), cap)
        excess = np.minimum(divisors / cap - 1, 1)
        sums = np.vstack([vectors / divisors, excess]) @ unit_weights
        return np.asarray(self._scales * sums[: len(self._scales)])

    def step(self, state: State, total: Total) -> dict[str, Floats]:
        """Return the corrected intercept, unless the noise hides the total. It also applies to absent sites."""
        fit = ClippedState(state)
        sums = _read_cap(state) * total.values / self._scales
        noise_sds = _read_cap(state) * total.noise_sd / self._scales
        residual, variance = sums[:2] / self._weights
        residual_sd, variance_sd = noise_sds[:2] / self._weights
        clear_excess = np.maximum(sums[2:] - _SIGNIFICANT_SDS * noise_sds[2:], 0).sum()
        direction, least_total = self._read_rarer_class(fit)
        shortfall = direction * residual  # the observed total minus the predicted one

        # Counts and small risks grow in proportion to exp(intercept), and their variance is about their total.
        divisor = max(variance, _SIGNIFICANT_SDS * variance_sd)
        factor = max(1 + shortfall / divisor, _SMALLEST_FACTOR)
        uncorrected = shortfall - (factor - 1) * divisor
        observed = max(variance + shortfall, least_total)
        # Clipping shortens a unit's residual and its variance alike, so only a part of the excess is an error.
        total_sd = math.hypot(residual_sd, (factor - 1) * variance_sd, uncorrected, clear_excess / 2)
        error = total_sd / observed if observed > 0 else math.inf

        updates = {"level.result": np.array(Level(rounds=1.0, error=error))}
        if error <= LARGEST_TOTAL_ERROR:
            is_intercept = np.eye(len(fit.coefficients))[0]
            shift_sd = total_sd / (factor * divisor)
            updates["model.coefficients"] = fit.coefficients + direction * math.log(factor) * is_intercept
            updates["model.covariance"] = fit.covariance + shift_sd**2 * np.diag(is_intercept)
        return updates

    @property
    def _weights(self) -> Floats:
        return np.array([1.0, _VARIANCE_WEIGHTS[str(self.sums.design.table.family)]])

    @property
    def _scales(self) -> Floats:
        """The factor on each sum. The pair has a norm of at most 1, and so has the excess."""
        if self.sums.design.table.person is None:
            return np.ones(2)
        return np.sqrt([1 - _EXCESS_SHARE, 1 - _EXCESS_SHARE, _EXCESS_SHARE])

    def _read_rarer_class(self, fit: ClippedState) -> tuple[float, float]:
        """Return −1 if the rarer class is the one that is not modelled, or else 1, and a lower limit of its total.

        A logistic model with sharp predictions has a variance far below that total.
        """
        if self.sums.design.table.family != "binomial":
            return 1.0, 0.0
        events = fit.counts.responses
        others = fit.counts.rows - events
        least_total = min(events, others) - _SIGNIFICANT_SDS * self.counted_noise_sd
        return (1.0 if events <= others else -1.0), least_total

    def _read_point(self, state: State) -> Floats:
        """Return the published coefficients as the fit's parameters, which undoes `publish_point`."""
        design = self.sums.design
        intercept, *slopes = np.linalg.solve(design.from_balanced(), ClippedState(state).coefficients)
        return np.append(slopes, intercept + math.log(BoundedResponses(design).exposure_unit(state)))


def _read_cap(state: State) -> float:
    return float(np.clip(ClippedState(state).level_cap, *_CAP_LIMITS))
