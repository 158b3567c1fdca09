"""The coordinate-wise trimmed mean (Yin et al. 2018, definition 2)."""

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.robust import trimmed_mean_of
from fedbucket.protocol.settings import TrimmedMean


def decide(strategy: TrimmedMean, inputs: Inputs) -> AggregationPlan:
    """Plan the mean of all updates without the extremes of each coordinate."""
    return AggregationPlan(trimmed_mean_of(inputs.files, strategy.byzantine))
