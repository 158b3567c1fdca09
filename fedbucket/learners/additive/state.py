"""Named access to the tensors in a global model of the additive learner."""

from fedbucket.learners.sums.learner import FITTED_ROUNDS
from fedbucket.learners.sums.state_view import Scalar, StateView, Tensor


class AdditiveState(StateView):
    """The additive learner's state. Prediction reads only the tensors whose stored name starts with `model.`."""

    # The published model. `AdditiveModel` gives the shapes.
    knots = Tensor("model.knots")
    mass = Tensor("model.mass")
    ranges = Tensor("model.ranges")
    effects = Tensor("model.effects")
    intercept = Tensor("model.intercept")
    pair_columns = Tensor("model.pair_columns")  # (pairs, 2): the indices of each pair's inputs
    pair_basis = Tensor("model.pair_basis")  # (nodes, width): the features whose products form the pairs
    pair_weights = Tensor("model.pair_weights")  # (pairs, width, width)
    fitted_rounds = Scalar(FITTED_ROUNDS)
    remaining_loss = Scalar("model.remaining")  # the decrease in loss per row that the last step predicted

    # Fixed before the first fitting round.
    basis = Tensor("fit.basis")  # the feature matrices of all blocks, flattened
    active = Tensor("fit.active")  # (features,): 1 for a feature that is not zero everywhere
    feature_norm = Scalar("fit.length")  # the root mean square of the L2 norms of the rows' features
    rows = Scalar("fit.rows")  # the estimated number of training rows
    target_centre = Scalar("fit.target", 0)  # 0 for classes
    target_scale = Scalar("fit.target", 1)  # 1 for classes
    output_shares = Tensor("fit.output_shares")  # (outputs,): each class's share of the total variance

    # All solvers.
    weights = Tensor("fit.weights")  # (features, outputs): the current iterate
    average_weights = Tensor("fit.average")  # (features, outputs): the weights that are published
    threshold = Scalar("fit.threshold")  # the size at which a regression's standardised residuals are clipped

    # `ExactNewton`.
    penalties = Tensor("fit.penalties")  # (features,): ridge penalties
    accepted_weights = Tensor("fit.accepted")  # the last iterate that did not increase the loss
    accepted_loss = Scalar("fit.accepted_loss")  # its loss; 0 unless all clients contributed

    # `NoisyNewton`.
    curvature = Tensor("fit.curvature")  # (features, features)
    curvature_cap = Scalar("fit.curvature_cap")  # the bound on one row's curvature
    curvature_floor = Scalar("fit.curvature_floor")  # the smallest eigenvalue that a step uses
    curvature_releases = Scalar("fit.curvature_releases")  # how many releases `curvature` averages
    velocity = Tensor("fit.velocity")  # (features, outputs): the last step, which was subtracted from the weights

    # `MulticlassNewton`.
    previous_gradient = Tensor("fit.gradient")  # (features, outputs): the gradient at the start of the last step
    rates = Tensor("fit.rates")  # (outputs,): each class's step size

    # `SiteEffects`.
    site_rows = Tensor("fit.site_rows")  # (sites,): the estimated training rows
    site_rounds = Tensor("fit.site_rounds")  # (sites,): how many fitting rounds each site has answered

    # The evaluation rounds.
    evaluation_completed = Scalar("evaluation.completed")  # 0 until the evaluation is complete
    evaluation_noise_sd = Scalar("evaluation.noise_sd")


class AmountState(AdditiveState):
    """The state of a model with the log link. `Amounts.from_state` reads the description of the target."""

    magnitudes = Tensor("amounts.magnitudes")  # the denoised histogram; all zero if noise hides the amounts
    log_exposure = Tensor("amounts.log_exposure")  # (1,): the logarithm of the mean exposure
    mean_amount = Scalar("level.mean")  # the newest estimate
    level_caps = Tensor("level.caps")  # (2,): the caps on a row's residual and on its prediction
    residual_cap = Scalar("level.caps", 0)
    level_rounds = Scalar("level.completed")
    last_level_factor = Scalar("level.last_factor")  # the last level round multiplied all predictions by this
    evaluation_cap = Scalar("evaluation.cap")  # the cap on an amount in `evaluation_totals`
    evaluation_totals = Tensor("evaluation.totals")


class PairState(AdditiveState):
    """The state of a model with interactions."""

    # Screening.
    screening_basis = Tensor("pairs.screening_basis")  # (nodes, width)
    candidates = Tensor("pairs.candidates")  # (inputs, inputs): 1 above the diagonal for a pair that is still screened
    pair_scales = Tensor("pairs.scales")  # (pairs,): the factor of each chosen pair's features
    curve_scales = Tensor("pairs.curve_scales")  # (inputs,): the factor of each column's own features
    residual_squares = Scalar("pairs.statistics", 0)  # summed over the rows; 0 before screening
    total_slope = Scalar("pairs.statistics", 1)  # the residuals' derivatives, summed over the rows

    # Nesterov's method. The vectors have the layout of `pair_sums.PairWeights`.
    iterate = Tensor("pairs.weights")
    lookahead = Tensor("pairs.ahead")  # the point at which the clients compute the next gradient
    average_iterate = Tensor("pairs.average")
    last_pair_gradient = Tensor("pairs.gradient")  # zero after a step that overshot
    step_size = Scalar("pairs.rate")
    steps = Scalar("pairs.steps")
