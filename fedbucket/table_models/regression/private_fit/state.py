"""Named access to the tensors of a private regression, from `regression.version` 2 on.

The fit is Newton's method on clipped *scores*, the gradients of the units' log-likelihoods. Early rounds approach the
solution, and the *late* rounds are averaged into the estimate. `clipped_newton` describes the method.

A *unit* is a row, or all rows of one person.
"""

from typing import NamedTuple

from fedbucket.learners.state_view import Scalar, TensorField
from fedbucket.table_models.regression.state import RegressionState


class Caps(NamedTuple):
    """The tensor `fit.caps`: the bounds on one unit's score, information matrix and meat (score·scoreᵀ).

    The formulas in `clipped_sums` call these bounds C, T and M.
    """

    score: float
    information: float
    meat: float


class FitScale(NamedTuple):
    """The tensor `fit.scale`: the estimated number of units, and the mean model-based variance of their responses."""

    rows: float
    variance: float


class LateTally(NamedTuple):
    """The tensor `late.tally`.

    Attributes:
        rounds: the number of completed late rounds.
        noise_variance: the sum of the variances of their noise.
        coverage: the smallest share of the declared rows whose sites answered in any of these rounds.
    """

    rounds: float
    noise_variance: float
    coverage: float


class Level(NamedTuple):
    """The tensor `level.result` of a fit with a level round.

    Attributes:
        rounds: 1 once that round is complete.
        error: the standard deviation of the noise in the measured total, relative to that total.
    """

    rounds: float
    error: float


class ClippedState(RegressionState):
    """The state of `ClippedLearner`. The parameters are the slopes, followed by the intercepts."""

    point = TensorField("fit.point")  # (parameters,): the parameters at which the sites evaluate their scores
    anchor = TensorField("fit.anchor")  # (parameters,): the last point before the late rounds
    whitening = TensorField("fit.whitening")  # (parameters, parameters): decorrelates the scores
    squeeze = TensorField("fit.squeeze")  # (parameters, parameters): shortens scores along terms with outliers
    reach = TensorField("fit.reach")  # (slopes,): how far out each term's outliers lie; see `tails.estimate_reach`
    excess = TensorField("fit.excess")  # (slopes,): the score that clipping may remove; see `LongTail.find_excess`

    # Sums over the late rounds.
    late_points = TensorField("late.points")
    late_score = TensorField("late.score")
    late_information = TensorField("late.information")
    late_meat = TensorField("late.meat")

    level_cap = Scalar("level.cap")  # the bound on a unit's vector in the level round

    @property
    def level(self) -> Level:
        """The level round's result. A study without that round has completed none."""
        return Level(*self.tensors.get("level.result", (0.0, 0.0)))

    @property
    def caps(self) -> Caps:
        return Caps(*self.tensors["fit.caps"])

    @property
    def scale(self) -> FitScale:
        return FitScale(*self.tensors["fit.scale"])

    @property
    def tally(self) -> LateTally:
        return LateTally(*self.tensors["late.tally"])
