"""FedAvgM, momentum at the server: Hsu, Qi, Brown, "Measuring the Effects of Non-Identical Data Distribution for
Federated Visual Classification" (2019).

    m ← βm + Δ        x ← x + η·m

Here x is the global model, m is the velocity, Δ is the clients' mean minus x, β is `momentum`, and η is
`learning_rate`.
"""

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import stepped_mean
from fedbucket.aggregator.strategies.server_optimizers import Moments, Optimizer
from fedbucket.aggregator.strategies.stripes import Values
from fedbucket.protocol.settings import FedAvgM
from fedbucket.protocol.weights.file import WeightFile


def decide(strategy: FedAvgM, inputs: Inputs) -> AggregationPlan:
    """Plan one momentum step from the global model towards the clients' weighted mean."""
    return stepped_mean(inputs, strategy.weights, optimizer(strategy, inputs.model, inputs.before))


def optimizer(strategy: FedAvgM, model: WeightFile, before: WeightFile | None) -> Optimizer:
    """Return a round's optimizer. `before` holds the velocity m so far, and is None for the first step."""

    def advance(moments: Moments, delta: Values) -> tuple[Moments, Values]:
        """Return the new m twice: as the optimizer's state, shape (weights, 1), and as the direction of the step."""
        previous_velocity = moments[:, 0]
        velocity = strategy.momentum * previous_velocity + delta
        return velocity[:, None], velocity

    initial_moments = (0.0,)
    return Optimizer(strategy.learning_rate, initial_moments, advance, model, before)
