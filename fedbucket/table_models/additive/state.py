"""Named access to the tensors in a global model of the additive learner.

The model adds up one curve per input column, and optionally the interactions of *pairs* of columns. A curve is stored
as its values at *nodes*: the knots of a numeric column, or the categories of a categorical column. The solvers fit each
curve as a weighted sum of *features*, which are basis functions of its column. In the shapes below, `width` is the
largest number of features that one column contributes to a pair.
"""

from fedbucket.learners.state_view import Scalar, StateView, TensorField
from fedbucket.table_models.sums.learner import FITTED_ROUNDS, State


def is_private(state: State) -> bool:
    """Return whether a model was fitted with differential privacy."""
    return "fit.velocity" in state  # only the private solvers have momentum


class AdditiveState(StateView):
    """The additive learner's state. Prediction reads only the tensors whose stored name starts with `model.`."""

    # The published model. `AdditiveModel` gives the shapes.
    knots = TensorField("model.knots")
    mass = TensorField("model.mass")  # the estimated training rows at each node
    ranges = TensorField("model.ranges")  # the learned range of each numeric column
    effects = TensorField("model.effects")  # what each node adds to the scores
    intercept = TensorField("model.intercept")
    pair_columns = TensorField("model.pair_columns")  # (pairs, 2): the indices of each pair's inputs
    pair_basis = TensorField("model.pair_basis")  # (nodes, width): the features whose products form the pairs
    pair_weights = TensorField("model.pair_weights")  # (pairs, width, width)
    fitted_rounds = Scalar(FITTED_ROUNDS)
    remaining_loss = Scalar("model.remaining")  # the decrease in loss per row that the last step predicted

    # Fixed before the first fitting round.
    basis = TensorField("fit.basis")  # the value of each column's features at each of its nodes, flattened
    active = TensorField("fit.active")  # (features,): 1 for a feature that is not zero everywhere
    feature_norm = Scalar("fit.length")  # the root mean square of the L2 norms of the rows' features
    rows = Scalar("fit.rows")  # the estimated number of training rows
    target_centre = Scalar("fit.target", 0)  # always 0 in a classification
    target_scale = Scalar("fit.target", 1)  # always 1 in a classification
    output_shares = TensorField("fit.output_shares")  # (outputs,): each class's share of the total variance

    # All solvers.
    weights = TensorField("fit.weights")  # (features, outputs): the current iterate
    average_weights = TensorField("fit.average")  # (features, outputs): the weights that are published
    threshold = Scalar("fit.threshold")  # the size at which a regression's standardised residuals are clipped

    # `ExactNewton`.
    penalties = TensorField("fit.penalties")  # (features,): ridge penalties
    accepted_weights = TensorField("fit.accepted")  # the last iterate that did not increase the loss
    accepted_loss = Scalar("fit.accepted_loss")  # the loss at `accepted_weights`; 0 unless all clients contributed

    # `NoisyNewton`.
    curvature = TensorField("fit.curvature")  # (features, features)
    curvature_cap = Scalar("fit.curvature_cap")  # the bound on one row's curvature
    curvature_floor = Scalar("fit.curvature_floor")  # the smallest eigenvalue that a step uses
    curvature_releases = Scalar("fit.curvature_releases")  # `curvature` is the mean of this many noised estimates
    velocity = TensorField("fit.velocity")  # (features, outputs): the last step, which was subtracted from the weights

    # `MulticlassNewton`.
    previous_gradient = TensorField("fit.gradient")  # (features, outputs): the gradient at the start of the last step
    rates = TensorField("fit.rates")  # (outputs,): each class's step size

    # `SiteEffects`.
    site_rows = TensorField("fit.site_rows")  # (sites,): the estimated training rows
    site_rounds = TensorField("fit.site_rounds")  # (sites,): how many fitting rounds each site has answered

    # The evaluation rounds.
    evaluation_completed = Scalar("evaluation.completed")  # 0 until the evaluation is complete
    evaluation_noise_sd = Scalar("evaluation.noise_sd")


class AmountState(AdditiveState):
    """The state of a model with the log link, whose target is a non-negative *amount*, such as a cost.

    After the fit, two *level rounds* each multiply all predictions by one factor, to correct their mean.
    `Amounts.from_state` reads the tensors that describe the target. A row's *exposure* is the time or size to which its
    prediction is proportional.
    """

    # The denoised histogram of the amounts' orders of magnitude. It is all zero if noise hides the amounts.
    magnitudes = TensorField("amounts.magnitudes")
    log_exposure = TensorField("amounts.log_exposure")  # (1,): the logarithm of the mean exposure
    mean_amount = Scalar("level.mean")  # the newest estimate of the mean amount
    level_caps = TensorField("level.caps")  # (2,): the caps on a row's residual and on its prediction
    residual_cap = Scalar("level.caps", 0)
    level_rounds = Scalar("level.completed")  # the number of completed level rounds
    last_level_factor = Scalar("level.last_factor")  # the last level round multiplied all predictions by this
    evaluation_cap = Scalar("evaluation.cap")  # the cap on an amount in `evaluation_totals`
    evaluation_totals = TensorField("evaluation.totals")  # sums over the held-out rows, which `add_totals` reads


class PairState(AdditiveState):
    """The state of a model with interactions."""

    # Screening: the rounds that choose which pairs of columns get an interaction.
    screening_basis = TensorField("pairs.screening_basis")  # (nodes, width)
    # (inputs, inputs): 1 above the diagonal for each pair that is still a candidate.
    candidates = TensorField("pairs.candidates")
    pair_scales = TensorField("pairs.scales")  # (pairs,): the factor of each chosen pair's features
    curve_scales = TensorField("pairs.curve_scales")  # (inputs,): the factor of each column's own features
    residual_squares = Scalar("pairs.statistics", 0)  # summed over the rows; 0 before screening
    total_slope = Scalar("pairs.statistics", 1)  # the residuals' derivatives, summed over the rows

    # Nesterov's method. The vectors have the layout of `pair_sums.PairWeights`.
    iterate = TensorField("pairs.weights")
    lookahead = TensorField("pairs.ahead")  # the point at which the clients compute the next gradient
    average_iterate = TensorField("pairs.average")
    last_pair_gradient = TensorField("pairs.gradient")  # zero after a step that overshot
    step_size = Scalar("pairs.rate")
    steps = Scalar("pairs.steps")  # the number of steps taken so far
