"""Named access to the tensors in a global model of boosted trees. `Forest.from_state` reads the trees themselves.

A *step* is a completed fitting round. A *span* is an interval of a column's values, which the second binning round
divides into equal *cells* to count the rows in each.
"""

from fedbucket.learners.state_view import Scalar, StateView, TensorField
from fedbucket.table_models.sums.learner import FITTED_ROUNDS

TRAINING = 0  # the columns of `TreesState.losses`
HELD_OUT = 1

MIN_TARGET_SCALE = 1e-30  # targets are divided by their scale, so it is raised to at least this


class TreesState(StateView):
    """The bins, the statistics of the splits, and the progress of the fit."""

    spans = TensorField("bins.spans")  # (numeric columns, spans, 3): each span's two ends and its number of cells
    cuts = TensorField("model.cuts")  # (numeric inputs, bins − 2): the boundaries; one bin is for missing values
    ranges = TensorField("model.ranges")  # (numeric inputs, 2): the lower and upper end of the counted values
    target_centre = Scalar("model.target", index=0)
    target_scale = Scalar("model.target", index=1)

    intercept = TensorField("model.intercept")  # (outputs,)
    increments = TensorField("model.increments")  # (trees, splits, 2, outputs): each side's addition to the scores
    side_weights = TensorField("model.weights")  # (trees, splits, 2): each side's summed Hessian
    gains = TensorField("model.gains")  # (trees, splits)

    fitted_rounds = Scalar(FITTED_ROUNDS)
    kept_steps = Scalar("model.kept_steps")  # the number of steps that early stopping keeps
    losses = TensorField("model.losses")  # (rounds, 2): the mean training and held-out loss after each number of steps
    measured_steps = TensorField("model.measured")  # (2,): how many entries each column of `losses` has
    rate = Scalar("fit.rate")  # the last step's learning rate
    predicted_decrease = Scalar("fit.promised")  # the last step's decrease in loss per row, as its gradient predicted
