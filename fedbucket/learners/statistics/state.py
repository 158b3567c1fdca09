"""Named access to the tensors in a global model of a statistics study."""

from fedbucket.learners.sums.state_view import Scalar, StateView, TensorField


class StatisticsState(StateView):
    """The histograms of all columns. The counts are concatenated in the order of the columns' names."""

    edges = TensorField("statistics.edges")  # (numeric columns, edges), padded by repeating the last edge
    counts = TensorField("statistics.counts")  # summed over all groups
    group_sums = TensorField("statistics.groups")  # one row per group: its counts, and then any sums for means
    noise_sd = Scalar("statistics.noise_sd")  # the standard deviation of the noise in `counts`

    # Without noise. The first two axes are the set of rows (all, and then each group) and the numeric column.
    moments = TensorField("exact.moments")  # (…, 3): the number of values, their mean, and their squared deviations
    brackets = TensorField("exact.brackets")  # (…, quantiles, 2, 2): the bounds of the two values beside each quantile
