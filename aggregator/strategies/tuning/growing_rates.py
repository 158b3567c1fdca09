"""The optimizer of a self-tuning study: FedAdam with one learning rate per tensor.

A tensor's rate grows with the distance that it has moved, so that a model can reach large targets. The state therefore
has a third column after Adam's moments m and v: each weight's displacement since model 0, which a bucket may expire.
All rates fall to 0 over the last rounds, which averages out the noise.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from fedbucket.aggregator.strategies.server_optimizers import Moments, Optimizer
from fedbucket.aggregator.strategies.stripes import Values
from fedbucket.aggregator.strategies.tuning.clip_control import round_figure
from fedbucket.protocol.settings.self_tuning import choose_first_rate
from fedbucket.protocol.weights.file import Piece, WeightFile, read_all, stripes

_GROWTH = 0.06  # a tensor's rate is at least this share of its root mean square displacement
# Noise moves weights too, which raises their rate in turn. A longer study than this grows its rates more slowly, so
# that this feedback stays bounded.
_MAX_FULL_GROWTH_ROUNDS = 400
_DECAY_SHARE = 0.25  # the rates fall to 0 over this last share of the rounds
_COLUMNS = 3
_STRIPE_ELEMENTS = _COLUMNS * 2**18  # whole rows of the state


@dataclass(frozen=True)
class Progress:
    """What the optimizer's state says about the steps so far.

    Attributes:
        distances: each tensor's root mean square displacement.
        momentum_square: the squared norm of the first moment m.
        moving_weights: the number of weights whose m is not 0. The others have had neither a gradient nor noise.
    """

    distances: Mapping[str, float]
    momentum_square: float
    moving_weights: int


@dataclass(frozen=True)
class GrowingRates(Optimizer):
    """An optimizer whose steps have the `rates` of their tensors. `learning_rate` scales only the weight decay."""

    rates: Mapping[str, float] = field(default_factory=dict)

    def move(self, pieces: Sequence[Piece], state: Moments, delta: Values) -> tuple[Moments, Values]:
        moments, direction = self.advance(state[:, :-1], delta)
        rates = np.repeat([self.rates[piece.name] for piece in pieces], [piece.count for piece in pieces])
        step = rates * direction
        displacement = state[:, -1] + step
        return np.column_stack([moments, displacement]), step


def measure_progress(state: WeightFile) -> Progress:
    """Read the optimizer's state in one streaming pass."""
    mean_squares: defaultdict[str, float] = defaultdict(float)
    momentum_square = 0.0
    moving_weights = 0
    for pieces in stripes(state.layout.floating, _STRIPE_ELEMENTS):
        ends = np.cumsum([piece.count for piece in pieces])
        parts = np.split(read_all(state, pieces), ends[:-1])
        for piece, part in zip(pieces, parts, strict=True):
            momentum, _, displacement = part.reshape(-1, _COLUMNS).T
            tensor_size = state.layout.tensors[piece.name].count // _COLUMNS
            with np.errstate(over="ignore"):  # a Byzantine client can cause a huge momentum
                momentum_square += float(np.square(momentum).sum())
            mean_squares[piece.name] += float(np.square(displacement).sum()) / tensor_size
            moving_weights += int(np.count_nonzero(momentum))
    distances = {name: round_figure(math.sqrt(square)) for name, square in mean_squares.items()}
    return Progress(distances, momentum_square, moving_weights)


def slow_growth(rounds: int) -> float:
    """Return the factor on the rates' growth, which is below 1 in a long study."""
    return math.sqrt(min(1, _MAX_FULL_GROWTH_ROUNDS / rounds))


def schedule_rates(round_: int, rounds: int) -> float:
    """Return the factor on all rates of a round."""
    remaining_share = max(0, 1 - round_ / rounds)  # void rounds can delay the level rounds
    return min(1, remaining_share / _DECAY_SHARE)


def with_growing_rates(adam: Optimizer, progress: Progress, round_: int, rounds: int, weights: int) -> GrowingRates:
    """Return the optimizer of a step round. No tensor's rate is below that of `adam`, until the rates fall."""
    first_rate = choose_first_rate(adam.learning_rate, weights)
    growth = _GROWTH * slow_growth(rounds)
    schedule = schedule_rates(round_, rounds)
    rates = {}
    for name, distance in progress.distances.items():
        rates[name] = schedule * max(first_rate, growth * distance)
    return GrowingRates(
        learning_rate=schedule * adam.learning_rate,
        first=(*adam.first, 0.0),
        advance=adam.advance,
        model=adam.model,
        before=adam.before,
        weight_decay=adam.weight_decay,
        rates=rates,
    )


def without_step(adam: Optimizer) -> Optimizer:
    """Return the optimizer of the histogram round, which keeps the weights and writes the initial state."""

    def stay(state: Moments, delta: Values) -> tuple[Moments, Values]:
        return state, np.zeros_like(delta)

    return Optimizer(learning_rate=0.0, first=(*adam.first, 0.0), advance=stay, model=adam.model, before=None)
