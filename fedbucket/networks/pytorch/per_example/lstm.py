"""An LSTM that is computed step by step, so that it supports per-example gradients.

torch's own LSTM is one fused function, whose gradient `vmap` cannot batch, so `layer_hooks.Taps` calls this version
instead. Its linear layers get *taps*: tensors of zeros that are added to a layer's output. A tap's gradient δ and the
layer's input together give the per-example gradient of the layer's weight.
"""

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional

from fedbucket.networks.pytorch.per_example.gradients import linear_gradient
from fedbucket.networks.pytorch.per_example.recurrent import run_layers
from fedbucket.networks.pytorch.per_example.taps import LayerTaps


def lstm(
    taps: LayerTaps,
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
    """Compute `torch.lstm` with taps. Return the outputs, the final hidden states and the final cell states."""
    run_direction = partial(_run_direction, taps, has_biases=has_biases)
    rate = dropout if train else 0.0
    outputs, hidden, cells = run_layers(run_direction, input, hx, weights, layers, rate, bidirectional, batch_first)
    return outputs, hidden, cells


def _run_direction(
    taps: LayerTaps, sequence: Tensor, state: Sequence[Tensor], weights: Sequence[Tensor], has_biases: bool
) -> tuple[Tensor, Tensor, Tensor]:
    """Run one direction of a layer, with time first. Return all outputs, and the last hidden and cell state."""
    input_weight, hidden_weight, *optional = weights  # `optional`: two biases and a projection, if the layer has them
    input_bias = hidden_bias = None
    if has_biases:
        input_bias, hidden_bias, *optional = optional
    projection = optional[0] if optional else None

    # A layer can be tapped only once, but the hidden-to-hidden layer runs at every time step. Its output is added to
    # that step's entry of `input_terms`, and the two terms of a sum have the same gradient δ. So a single tap on
    # `input_terms` gives that layer's δ for all time steps.
    input_terms = taps.linear(sequence, input_weight, input_bias)
    # The tap provides these parameters' gradients, so autograd must not compute them as well.
    detached_weight, detached_bias = taps.detach_parameters(hidden_weight, hidden_bias)
    if detached_bias is not None:
        input_terms = input_terms + detached_bias
    # The tap also needs the layer's inputs: the hidden states, which the loop below has yet to compute. So
    # `layer_inputs` is a placeholder, which `taps.record_input` replaces after the loop.
    input_terms = taps.tap(input_terms, hidden_weight, hidden_bias, layer_inputs=input_terms, gradient=linear_gradient)

    hidden, cell = state
    previous_hidden = []
    outputs = []
    for input_term in input_terms.unbind(0):
        previous_hidden.append(hidden)
        gates = input_term + functional.linear(hidden, detached_weight)  # shape (batch, 4 × cell size)
        # Three of the four chunks take a sigmoid. The other, the candidate cell state, takes a tanh.
        input_gate, forget_gate, _, output_gate = gates.sigmoid().chunk(4, dim=-1)
        _, _, candidate, _ = gates.chunk(4, dim=-1)
        cell = forget_gate * cell + input_gate * candidate.tanh()
        hidden = output_gate * cell.tanh()
        if projection is not None:
            hidden = functional.linear(hidden, projection)
        outputs.append(hidden)

    taps.record_input(hidden_weight, torch.stack(previous_hidden))  # the recurrent layer's inputs are known only now
    return torch.stack(outputs), hidden, cell
