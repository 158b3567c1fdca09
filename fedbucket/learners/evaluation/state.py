"""Named access to the tensors of the two evaluation rounds."""

from fedbucket.learners.sums.state_view import Scalar, StateView, TensorField


class EvaluationState(StateView):
    """The first round locates the predictions or errors, and the second measures them."""

    completed = Scalar("evaluation.completed")  # 1 once `counts` holds a result
    counts = TensorField("evaluation.counts")  # the newest histograms of classes, or the sums of a regression
    noise_sd = Scalar("evaluation.noise_sd")

    # Classes.
    edges = TensorField("evaluation.edges")  # the edges of the next round's bins of predicted risk
    counted_edges = TensorField("evaluation.counted_at")  # the edges that `counts` belongs to
    loss_reach = Scalar("evaluation.reach")  # the bound on a log loss's distance from the typical one of its bin
    offsets = TensorField("evaluation.offsets")  # (2, 2): the summed offsets of loss and risk, each with its noise

    # Regression.
    threshold = Scalar("evaluation.threshold")  # the size at which standardised errors are clipped
