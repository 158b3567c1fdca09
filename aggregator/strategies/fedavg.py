"""Federated averaging: the weighted mean (McMahan et al. 2017)."""

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import weighted_mean
from fedbucket.aggregator.strategies.tuning.scale_search import plan_scale_round
from fedbucket.protocol.added_scaling import ScaleQuery
from fedbucket.protocol.clipping import read_input_query
from fedbucket.protocol.settings import FedAvg


def decide(strategy: FedAvg, inputs: Inputs) -> AggregationPlan:
    """Plan the mean of the clients' models, weighted as `strategy.weights` specifies."""
    query = read_input_query(inputs.settings, inputs.model.layout)
    if isinstance(query, ScaleQuery):
        return plan_scale_round(inputs, query)
    return AggregationPlan(weighted_mean(inputs, strategy.weights))
