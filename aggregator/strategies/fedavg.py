"""Federated averaging: the weighted mean (McMahan et al. 2017)."""

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import weighted_mean
from fedbucket.protocol.settings import FedAvg


def decide(strategy: FedAvg, inputs: Inputs) -> AggregationPlan:
    """Plan the mean of the clients' models, weighted as `strategy.weights` specifies."""
    return AggregationPlan(weighted_mean(inputs, strategy.weights))
