"""An implementation of self-attention whose linear layers get fast per-example gradients.

`layer_hooks.Taps` intercepts each call of a linear layer, to derive per-example gradients from the layer's input and
output gradient. It cannot see the linear layers inside torch's attention function, so it calls this version instead.
"""

import inspect
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from fedbucket.networks.pytorch.per_example.taps import LayerTaps

_SIGNATURE = inspect.signature(functional.multi_head_attention_forward)


def multi_head_attention(taps: LayerTaps, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor | None]:
    """Compute `multi_head_attention_forward` for plain self-attention. Any other call is passed on to torch."""
    bound = _SIGNATURE.bind(*args, **kwargs)
    bound.apply_defaults()
    call = SimpleNamespace(**bound.arguments)
    if not _is_plain_self_attention(call):
        return functional.multi_head_attention_forward(*args, **kwargs)

    # The calls of contiguous() copy the input and the output as torch does. A model may rely on those copies: it may
    # change the input in place, or call view() on the output.
    batch_first = call.query.contiguous().transpose(0, 1)  # shape (batch, time, width)
    projected = taps.linear(batch_first, call.in_proj_weight, call.in_proj_bias)  # shape (batch, time, 3 × width)
    heads = call.num_heads
    mask = _combine_masks(call)
    dropout = call.dropout_p if call.training else 0.0
    # With two heads, the parts are Q₀ Q₁ K₀ K₁ V₀ V₁, so `parts[head::heads]` is one head's (Q, K, V). Slicing avoids a
    # reordering copy.
    parts = projected.chunk(3 * heads, dim=2)
    parts_by_head = [parts[head::heads] for head in range(heads)]
    attended = torch.cat([_attend(head_parts, mask, dropout) for head_parts in parts_by_head], dim=2)
    output = taps.linear(attended, call.out_proj_weight, call.out_proj_bias)
    return output.transpose(0, 1).contiguous(), None  # the caller has not asked for the attention weights


def _attend(head_inputs: tuple[Tensor, ...], mask: Tensor | None, dropout: float) -> Tensor:
    """Return softmax(QKᵀ/√d + mask)·V for one head's Q, K and V, all of shape (batch, time, d)."""
    query, key, value = head_inputs
    if mask is not None:  # use torch's function, which also handles rows that are entirely masked
        return functional.scaled_dot_product_attention(query, key, value, mask, dropout)
    # If the batch has one example, drop its dimension. With 2-D matrices, autograd need not copy K's gradient into
    # K's memory order. `squeeze` leaves a larger batch unchanged.
    query = query.squeeze(0)
    key = key.squeeze(0)
    scale = query.shape[-1] ** -0.5
    attention = ((query * scale) @ key.mT).softmax(-1)
    attention = functional.dropout(attention, dropout)
    return (attention @ value.squeeze(0)).view_as(value)


def _is_plain_self_attention(call: SimpleNamespace) -> bool:
    """Return whether a call is plain self-attention on (time, batch, width), with masks that are added to scores."""
    is_self_attention = call.query is call.key is call.value
    if not is_self_attention or call.query.ndim != 3:
        return False
    if call.need_weights or call.add_zero_attn or call.use_separate_proj_weight:
        return False
    if call.is_causal and call.attn_mask is None:  # an invalid call: let PyTorch raise its own error
        return False
    if any(option is not None for option in (call.bias_k, call.bias_v, call.static_k, call.static_v)):
        return False

    def is_additive(mask: Tensor | None, shape: tuple[int, int]) -> bool:
        if mask is None:
            return True
        return mask.dtype == call.query.dtype and mask.shape == shape

    time, batch, _ = call.query.shape
    return is_additive(call.attn_mask, (time, time)) and is_additive(call.key_padding_mask, (batch, time))


def _combine_masks(call: SimpleNamespace) -> Tensor | None:
    """Return the mask that is added to the scores. It broadcasts to the shape (batch, time, time)."""
    mask: Tensor | None = call.attn_mask
    if call.key_padding_mask is None:
        if call.is_causal:  # torch trusts this hint, and ignores the mask's values
            return torch.full_like(call.attn_mask, -torch.inf).triu(1)  # hides all later positions
        return mask
    padding: Tensor = call.key_padding_mask[:, None, :]
    return padding if mask is None else padding + mask
