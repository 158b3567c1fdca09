"""Federated averaging: the weighted mean (McMahan et al. 2017)."""

from fedbucket.aggregator.strategies.decision import Decision, Inputs
from fedbucket.aggregator.strategies.mean import weighted_mean
from fedbucket.protocol.settings import FedAvg


def decide(strategy: FedAvg, inputs: Inputs) -> Decision:
    """Return the mean with the strategy's weights."""
    return Decision(weighted_mean(inputs, strategy.weights))
