"""An LSTM step by step, so that its weights can be tapped, and torch can take it example by example.

torch's own LSTM is one function, of which `vmap` knows no gradient in one piece.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.nn import functional

from fedbucket.learners.neural.per_example.gradients import of_linear

if TYPE_CHECKING:
    from fedbucket.learners.neural.per_example.layer_hooks import Taps


def lstm(
    taps: "Taps",
    input: Tensor,  # noqa: A002 - torch's name
    hx: tuple[Tensor, Tensor],
    weights: Sequence[Tensor],
    has_biases: bool,
    layers: int,
    dropout: float,
    train: bool,
    bidirectional: bool,
    batch_first: bool = False,
) -> tuple[Tensor, Tensor, Tensor]:
    """Answer for torch's function of that name."""
    directions = 2 if bidirectional else 1
    each = len(weights) // (layers * directions)
    rows = input.transpose(0, 1) if batch_first else input
    ends = []
    for layer in range(layers):
        outputs = []
        for place in range(layer * directions, (layer + 1) * directions):
            backwards = place % directions == 1
            state = (hx[0][place], hx[1][place])
            own = weights[place * each : (place + 1) * each]
            output, *end = _run(taps, rows.flip(0) if backwards else rows, state, own, has_biases)
            outputs.append(output.flip(0) if backwards else output)
            ends.append(end)
        rows = torch.cat(outputs, dim=-1)
        if dropout and train and layer < layers - 1:
            rows = functional.dropout(rows, dropout)
    hidden, cells = zip(*ends, strict=True)
    return rows.transpose(0, 1) if batch_first else rows, torch.stack(hidden), torch.stack(cells)


def _run(
    taps: "Taps", rows: Tensor, state: tuple[Tensor, Tensor], weights: Sequence[Tensor], has_biases: bool
) -> tuple[Tensor, Tensor, Tensor]:
    """Return all outputs of one direction of one layer, its last output, and its last cell; time comes first."""
    inward, again, *others = weights
    biases = others[:2] if has_biases else (None, None)
    projection = others[-1] if len(others) % 2 else None
    gates = taps.linear(rows, inward, biases[0])
    recurrent, bias = taps.cut(again, biases[1])
    gates = taps.tap(gates if bias is None else gates + bias, again, biases[1], gates, of_linear)
    (output, cell) = state
    outputs = []
    for own in gates.unbind(0):
        outputs.append(output)
        found = own + functional.linear(output, recurrent)
        let_in, forget, _, let_out = found.sigmoid().chunk(4, dim=-1)
        cell = forget * cell + let_in * found.chunk(4, dim=-1)[2].tanh()
        output = let_out * cell.tanh()
        if projection is not None:
            output = functional.linear(output, projection)
    taps.saw(again, torch.stack(outputs))
    return torch.stack([*outputs[1:], output]), output, cell
