"""FedYogi: Yogi as a server optimizer (Reddi et al. 2021).

With Δ the clients' mean minus the global model, the second moment is updated as v ← v − (1 − β₂)Δ²·sign(v − Δ²).
`make_adaptive_optimizer` updates the first moment m and the weights.
"""

import numpy as np

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import stepped_mean
from fedbucket.aggregator.strategies.server_optimizers import Optimizer, make_adaptive_optimizer
from fedbucket.aggregator.strategies.stripes import Values
from fedbucket.protocol.settings import FedAdaptive
from fedbucket.protocol.weights.file import WeightFile


def decide(strategy: FedAdaptive, inputs: Inputs) -> AggregationPlan:
    """Plan one Yogi step from the global model towards the clients' weighted mean."""
    return stepped_mean(inputs, strategy.weights, optimizer(strategy, inputs.model, inputs.before))


def optimizer(strategy: FedAdaptive, model: WeightFile, before: WeightFile | None) -> Optimizer:
    """Return a round's optimizer. `before` holds the moments m and v so far, and is None for the first step."""

    def update_second_moment(v: Values, squared_delta: Values) -> Values:
        updated: Values = v - (1 - strategy.beta_2) * squared_delta * np.sign(v - squared_delta)
        return updated

    return make_adaptive_optimizer(strategy, update_second_moment, model, before)
