"""Named access to the tensors in a global model of a statistics study."""

from fedbucket.learners.state_view import Scalar, StateView, TensorField


class StatisticsState(StateView):
    """The histograms of all columns. The counts are concatenated in the order of the columns' names."""

    edges = TensorField("statistics.edges")  # (numeric columns, edges), padded by repeating the last edge
    counts = TensorField("statistics.counts")  # summed over all groups
    group_sums = TensorField("statistics.groups")  # one row per group: its counts, and then any sums for means
    noise_sd = Scalar("statistics.noise_sd")  # the standard deviation of the noise in `counts`

    # Only a study without noise has these. Their first two axes are the set of rows (all rows, and then each group) and
    # the numeric column.
    moments = TensorField("exact.moments")  # (…, 3): the number of values, their mean and sum of squared deviations
    # (…, quantiles, 2, 2): a lower and an upper bound on each of the two values between which a quantile lies
    brackets = TensorField("exact.brackets")
