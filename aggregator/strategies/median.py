"""The coordinate-wise median (Yin et al. 2018, definition 1)."""

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.robust import median_of
from fedbucket.protocol.settings import Median


def decide(strategy: Median, inputs: Inputs) -> AggregationPlan:
    """Plan the median of all updates."""
    return AggregationPlan(median_of(inputs.files))
