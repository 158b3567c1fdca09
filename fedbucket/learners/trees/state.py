"""Named access to the tensors in a global model of boosted trees. `Forest.from_state` reads the trees themselves."""

from fedbucket.learners.sums.learner import FITTED_ROUNDS
from fedbucket.learners.sums.state_view import Scalar, StateView, TensorField

TRAINING = 0  # the columns of `TreesState.losses`
HELD_OUT = 1

MIN_TARGET_SCALE = 1e-30  # targets are divided by their scale, so it is raised to at least this


class TreesState(StateView):
    """The bins, the statistics of the splits, and the progress of the fit."""

    spans = TensorField("bins.spans")  # (numeric columns, spans, 3): each span's two ends and its number of cells
    cuts = TensorField("model.cuts")  # (numeric inputs, bins − 2)
    ranges = TensorField("model.ranges")  # (numeric inputs, 2)
    target_centre = Scalar("model.target", 0)
    target_scale = Scalar("model.target", 1)

    intercept = TensorField("model.intercept")  # (outputs,)
    increments = TensorField("model.increments")  # (trees, splits, 2, outputs)
    side_weights = TensorField("model.weights")  # (trees, splits, 2): each side's curvature
    gains = TensorField("model.gains")  # (trees, splits)

    fitted_rounds = Scalar(FITTED_ROUNDS)
    kept_steps = Scalar("model.kept_steps")
    losses = TensorField("model.losses")  # (rounds, 2): the mean training and held-out loss after each number of steps
    measured_steps = TensorField("model.measured")  # (2,): how many entries each column of `losses` has
    rate = Scalar("fit.rate")
    predicted_decrease = Scalar("fit.promised")  # the decrease in loss per row that the last step's slope predicted
