"""A GRU that is computed step by step and with taps, like `lstm`, so that it supports per-example gradients."""

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional

from fedbucket.networks.pytorch.per_example.gradients import linear_gradient
from fedbucket.networks.pytorch.per_example.recurrent import run_layers
from fedbucket.networks.pytorch.per_example.taps import LayerTaps


def gru(
    taps: LayerTaps,
    input: Tensor,  # noqa: A002 - torch's name
    hx: Tensor,
    weights: Sequence[Tensor],
    has_biases: bool,
    layers: int,
    dropout: float,
    train: bool,
    bidirectional: bool,
    batch_first: bool = False,
) -> tuple[Tensor, ...]:
    """Compute `torch.gru` with taps. Return the outputs and the final hidden states."""
    run_direction = partial(_run_direction, taps, has_biases=has_biases)
    rate = dropout if train else 0.0
    return run_layers(run_direction, input, [hx], weights, layers, rate, bidirectional, batch_first)


def _run_direction(
    taps: LayerTaps, sequence: Tensor, state: Sequence[Tensor], weights: Sequence[Tensor], has_biases: bool
) -> tuple[Tensor, Tensor]:
    """Run one direction of a layer, with time first. Return all outputs, and the last hidden state."""
    input_weight, hidden_weight, *biases = weights
    input_bias, hidden_bias = biases if has_biases else (None, None)
    input_terms = taps.linear(sequence, input_weight, input_bias)

    # The reset gate scales a part of the hidden-to-hidden layer's output. Unlike in an LSTM, that layer's δ therefore
    # differs from that of `input_terms`. Its tap goes on `offsets`, which hold its bias for every time step.
    detached_weight, detached_bias = taps.detach_parameters(hidden_weight, hidden_bias)
    offsets = detached_weight.new_zeros(input_terms.shape)
    if detached_bias is not None:
        offsets = offsets + detached_bias
    offsets = taps.tap(offsets, hidden_weight, hidden_bias, layer_inputs=offsets, gradient=linear_gradient)

    (hidden,) = state
    width = hidden.shape[-1]
    previous_hidden = []
    outputs = []
    for input_term, offset in zip(input_terms.unbind(0), offsets.unbind(0), strict=True):
        previous_hidden.append(hidden)
        hidden_term = functional.linear(hidden, detached_weight) + offset  # shape (batch, 3 × width)
        input_gates, input_candidate = torch.split(input_term, 2 * width, dim=-1)
        hidden_gates, hidden_candidate = torch.split(hidden_term, 2 * width, dim=-1)
        reset_gate, update_gate = (input_gates + hidden_gates).sigmoid().chunk(2, dim=-1)
        candidate = (input_candidate + reset_gate * hidden_candidate).tanh()
        hidden = candidate + update_gate * (hidden - candidate)
        outputs.append(hidden)

    taps.record_input(hidden_weight, torch.stack(previous_hidden))  # replaces the placeholder that the tap was given
    return torch.stack(outputs), hidden
