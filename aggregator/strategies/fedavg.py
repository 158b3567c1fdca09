"""Federated averaging: the weighted mean (McMahan et al. 2017)."""

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import weighted_mean
from fedbucket.protocol.settings import FedAvg


def decide(strategy: FedAvg, inputs: Inputs) -> AggregationPlan:
    """Return the mean with the strategy's weights."""
    return AggregationPlan(weighted_mean(inputs, strategy.weights))
