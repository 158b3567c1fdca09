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
