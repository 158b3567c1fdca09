"""Named access to the tensors of the two evaluation rounds."""

from fedbucket.learners.state_view import Scalar, StateView, TensorField


class EvaluationState(StateView):
    """The state of `RiskSums`, which evaluates a classification, or of `ErrorSums`, which evaluates a regression.

    The first round chooses the histogram bins or the clipping limit with which the second round measures the model.
    """

    completed = Scalar("evaluation.completed")  # 1 once `counts` holds a result
    counts = TensorField("evaluation.counts")  # the newest histograms of predicted risk, or a regression's sums
    noise_sd = Scalar("evaluation.noise_sd")

    # Classification. A row's *offsets* are its log loss and predicted risk, each minus the typical value of its bin.
    edges = TensorField("evaluation.edges")  # the edges of the next round's bins of predicted risk
    counted_edges = TensorField("evaluation.counted_at")  # the edges that `counts` belongs to
    loss_reach = Scalar("evaluation.reach")  # the bound at which a row's offset in log loss is clipped
    # Shape (2, 2): a row for the loss and one for the risk, each with the summed offset and the SD of its noise.
    offsets = TensorField("evaluation.offsets")

    # Regression.
    threshold = Scalar("evaluation.threshold")  # the size at which standardised errors are clipped
