"""The optimizer of a self-tuning study with centred layers or pretrained weights.

Each tensor starts at its own rate, which grows while its gradient agrees with its momentum, and shrinks otherwise.
A centred layer steps in W and b′ (`protocol.centres`), so its stored bias b = b′ − Wμ also takes the step of −Wμ.
Both need figures of whole tensors, so the updates are streamed once before the model is written.

Huge gradients suggest targets such as prices, which these rates would reach too late. During the *approach*, the rates
of centred layers therefore grow faster. It ends for good when a gradient first opposes the momentum.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby

import numpy as np

from fedbucket.aggregator.strategies.decision import Inputs
from fedbucket.aggregator.strategies.mean import weighted_mean
from fedbucket.aggregator.strategies.server_optimizers import Moments, Optimizer
from fedbucket.aggregator.strategies.stripes import Values, Workspace, in_order, locate_pieces
from fedbucket.aggregator.strategies.tuning.clip_control import round_figure
from fedbucket.aggregator.strategies.tuning.growing_rates import GrowingRates, Progress, schedule_rates, slow_growth
from fedbucket.protocol.centres import CentredLayer
from fedbucket.protocol.clipping import read_clipping
from fedbucket.protocol.level import count_step_rounds
from fedbucket.protocol.tuning_record import TensorRates, read_tuning_record
from fedbucket.protocol.weights.file import Piece, read_all, stripes

_GROWTH = 0.04  # a tensor's rate is at least this share of its root mean square displacement
_AGREEMENT = 0.1  # a rate's logarithm changes by this times the cosine between the gradient and the momentum
_REACHABLE_NORM = 1e4  # up to this clip norm, the usual rates reach the targets
_APPROACH_GROWTH = 0.075  # as `_GROWTH`, for each factor of e by which the clip norm is larger
_MAX_APPROACH_GROWTH = 0.8
_RATE_LIMITS = (1e-12, 1e12)
_STRIPE_ELEMENTS = 2**18  # it fixes the order of summation, and so the model's last bits


@dataclass(frozen=True)
class CentredSteps(GrowingRates):
    """An optimizer that adds `shifts` to the steps of the named biases. Its state stays in centred coordinates."""

    shifts: Mapping[str, Values] = field(default_factory=dict)

    def move(self, pieces: Sequence[Piece], state: Moments, delta: Values) -> tuple[Moments, Values]:
        new_state, step = super().move(pieces, state, delta)
        for piece, span in locate_pieces(pieces):
            if piece.name in self.shifts:
                step[span] += self.shifts[piece.name][piece.start : piece.start + piece.count]
        return new_state, step


@dataclass(frozen=True)
class _StepPreview:
    """Figures of the coming step.

    Attributes:
        cosines: each tensor's cosine between gradient and momentum.
        opposes_momentum: whether that cosine is negative for the whole model.
        projections: each centred W's step at rate 1, times μ.
    """

    cosines: Mapping[str, float]
    opposes_momentum: bool
    projections: Mapping[str, Values]


def adapt_rates(
    inputs: Inputs, growing: GrowingRates, progress: Progress, stored: TensorRates, layers: Sequence[CentredLayer]
) -> tuple[CentredSteps, TensorRates]:
    """Return the round's optimizer, which replaces the rates of `growing`, and the rates for the next model."""
    rounds = count_step_rounds(inputs.settings, inputs.model.layout)
    schedule = schedule_rates(int(inputs.model.layout.metadata["round"]), rounds)
    pace = slow_growth(rounds)
    preview = _preview_step(inputs, growing, layers)
    has_overshot = stored.has_overshot or preview.opposes_momentum
    approach_rates = {} if has_overshot else _choose_approach_rates(inputs, progress, layers)

    adapted = {}
    rates = dict.fromkeys(growing.rates, 0.0)  # untrained tensors have no stored rate
    for name, rate in stored.rates.items():
        factor = math.exp(pace * _AGREEMENT * preview.cosines.get(name, 0.0))
        adapted[name] = round_figure(float(np.clip(rate * factor, *_RATE_LIMITS)))
        grown_rate = pace * _GROWTH * progress.distances.get(name, 0.0)
        rates[name] = schedule * max(adapted[name], grown_rate, approach_rates.get(name, 0.0))

    optimizer = CentredSteps(
        learning_rate=growing.learning_rate,
        first=growing.first,
        advance=growing.advance,
        model=growing.model,
        before=growing.before,
        weight_decay=growing.weight_decay,
        rates=rates,
        shifts={layer.bias: -rates[layer.weight] * preview.projections[layer.weight] for layer in layers},
    )
    return optimizer, stored.model_copy(update={"rates": adapted, "has_overshot": has_overshot})


def _choose_approach_rates(inputs: Inputs, progress: Progress, layers: Sequence[CentredLayer]) -> dict[str, float]:
    """Return the centred layers' lowest rates during the approach; none unless the gradients are huge."""
    if inputs.masks is None:  # such an update is added to the weights, so huge weights would round it away
        return {}
    record = read_tuning_record(inputs.model.layout.metadata)
    if record is None or not record.clip_norms:
        return {}
    _, first_norm = record.clip_norms[0]
    current_norm = read_clipping(inputs.settings, inputs.model.layout).norm
    norm = min(first_norm, current_norm)  # a deep model's gradients grow with its weights
    if not layers or norm <= _REACHABLE_NORM:
        return {}
    growth = round_figure(min(_APPROACH_GROWTH * math.log(norm / _REACHABLE_NORM), _MAX_APPROACH_GROWTH))

    # The output's bias must reach the targets' mean, while the product of the matrices keeps pace with it. If hidden
    # biases grew too, they would supply that mean, and leave the model little room to tell examples apart.
    output_layer = min(layers, key=lambda layer: inputs.model.layout.tensors[layer.bias].count)
    shares = {layer.weight: growth / len(layers) for layer in layers}
    shares[output_layer.bias] = growth
    # The limit keeps the weights finite if the loss has no minimum.
    return {name: min(share * progress.distances[name], norm) for name, share in shares.items()}


@np.errstate(over="ignore", invalid="ignore")  # a Byzantine client can send huge values
def _preview_step(inputs: Inputs, adam: Optimizer, layers: Sequence[CentredLayer]) -> _StepPreview:
    products: defaultdict[str, Values] = defaultdict(lambda: np.zeros(3))
    centres = {layer.weight: np.array(layer.centre) for layer in layers}
    projections = {layer.weight: np.zeros(inputs.model.layout.tensors[layer.bias].count) for layer in layers}
    for piece, delta, moments in _read_pieces(inputs, adam):
        momentum = moments[:, 0]
        products[piece.name] += [(delta * momentum).sum(), np.square(delta).sum(), np.square(momentum).sum()]
        if piece.name in centres:
            centre = centres[piece.name]
            projection = projections[piece.name]
            _, direction = adam.advance(moments, delta)
            rows, columns = np.divmod(piece.start + np.arange(piece.count), len(centre))
            projection += np.bincount(rows, direction * centre[columns], minlength=len(projection))

    cosines = {}
    for name, (product, delta_square, momentum_square) in products.items():
        norms = math.sqrt(delta_square * momentum_square)
        if 0 < norms < math.inf:
            cosines[name] = product / norms
    total_product = sum(product for product, _, _ in products.values())
    return _StepPreview(cosines, bool(total_product < 0), projections)


def _read_pieces(inputs: Inputs, adam: Optimizer) -> Iterator[tuple[Piece, Values, Moments]]:
    """Yield each piece of the model, with its pseudo-gradient and Adam's two moments."""
    mean = weighted_mean(inputs, "examples")
    workspace = Workspace(_STRIPE_ELEMENTS)
    floating = [tensor for tensor in in_order(inputs.model) if tensor.floating]
    for _, tensors in groupby(floating, key=lambda tensor: tensor.dtype):
        for pieces in stripes(list(tensors), _STRIPE_ELEMENTS):
            delta = mean.combine(pieces, workspace) - read_all(inputs.model, pieces)
            moments = adam.read_moments(pieces)[:, :-1]  # the last column is the displacement
            for piece, span in locate_pieces(pieces):
                yield piece, delta[span], moments[span]
