"""Named access to the tensors of a private regression from version 2 on. The *late* rounds are the measurements."""

from typing import NamedTuple

from fedbucket.learners.regression.state import RegressionState
from fedbucket.learners.sums.state_view import Tensor


class Caps(NamedTuple):
    """The tensor `fit.caps`: the bounds on one unit's contribution, called C, T and M in `clipped_sums`."""

    score: float
    information: float
    meat: float


class FitScale(NamedTuple):
    """The tensor `fit.scale`: the estimated number of units, and their mean variance."""

    rows: float
    variance: float


class LateTally(NamedTuple):
    """The tensor `late.tally`: the number of late rounds, their summed noise variance and their least coverage."""

    rounds: float
    noise_variance: float
    coverage: float


class ClippedState(RegressionState):
    """The state of `ClippedLearner`. The parameters are the slopes, followed by the intercepts."""

    point = Tensor("fit.point")  # (parameters,): where the clients evaluate their scores
    anchor = Tensor("fit.anchor")  # (parameters,): the last point before the late rounds
    whitening = Tensor("fit.whitening")  # (parameters, parameters)
    squeeze = Tensor("fit.squeeze")  # (parameters, parameters): shortens scores along terms with outliers
    reach = Tensor("fit.reach")  # (slopes,): see `tails.estimate_reach`
    excess = Tensor("fit.excess")  # (slopes,): see `LongTail.find_excess`

    # Sums over the late rounds.
    late_points = Tensor("late.points")
    late_score = Tensor("late.score")
    late_information = Tensor("late.information")
    late_meat = Tensor("late.meat")

    @property
    def caps(self) -> Caps:
        return Caps(*self.tensors["fit.caps"])

    @property
    def scale(self) -> FitScale:
        return FitScale(*self.tensors["fit.scale"])

    @property
    def tally(self) -> LateTally:
        return LateTally(*self.tensors["late.tally"])
