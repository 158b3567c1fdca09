"""Stack the layers and directions of a recurrent network, for `lstm` and `gru`."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.nn import functional

RunDirection = Callable[[Tensor, Sequence[Tensor], Sequence[Tensor]], tuple[Tensor, ...]]
"""(a sequence with time first, its initial states, the weights) → all outputs, followed by the final states."""


def run_layers(
    run_direction: RunDirection,
    inputs: Tensor,
    initial_states: Sequence[Tensor],
    weights: Sequence[Tensor],
    layers: int,
    dropout: float,
    bidirectional: bool,
    batch_first: bool,
) -> tuple[Tensor, ...]:
    """Return the last layer's outputs, and the final states. A state has shape (layers × directions, batch, width)."""
    directions = 2 if bidirectional else 1
    weights_per_direction = len(weights) // (layers * directions)
    sequence = inputs.transpose(0, 1) if batch_first else inputs  # shape (time, batch, width)

    final_states = []
    for layer in range(layers):
        outputs = []
        for direction in range(directions):
            index = layer * directions + direction
            state = [initial[index] for initial in initial_states]
            start = index * weights_per_direction
            layer_weights = weights[start : start + weights_per_direction]
            is_forward = direction == 0
            if is_forward:
                output, *state = run_direction(sequence, state, layer_weights)
            else:
                output, *state = run_direction(sequence.flip(0), state, layer_weights)
                output = output.flip(0)
            outputs.append(output)
            final_states.append(state)
        sequence = torch.cat(outputs, dim=-1)
        is_last_layer = layer == layers - 1
        if dropout and not is_last_layer:
            sequence = functional.dropout(sequence, dropout)

    if batch_first:
        sequence = sequence.transpose(0, 1)
    return sequence, *map(torch.stack, zip(*final_states, strict=True))
