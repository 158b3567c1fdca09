"""Self-attention layer by layer, so that its weights can be tapped.

torch's own attention is one function, whose linear layers no tap sees.
"""

import inspect
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.nn import functional

if TYPE_CHECKING:
    from fedbucket.learners.neural.per_example.layer_hooks import Taps

_SIGNATURE = inspect.signature(functional.multi_head_attention_forward)


def multi_head_attention(taps: "Taps", *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor | None]:
    """Answer for torch's `multi_head_attention_forward` as a transformer's layer calls it; torch answers the rest."""
    bound = _SIGNATURE.bind(*args, **kwargs)
    bound.apply_defaults()
    call = SimpleNamespace(**bound.arguments)
    if not _is_usual(call):
        return functional.multi_head_attention_forward(*args, **kwargs)
    # Input and output are copied where torch copies them: a model may change the one in place, and view the other.
    projected = taps.linear(call.query.contiguous().transpose(0, 1), call.in_proj_weight, call.in_proj_bias)
    heads = call.num_heads
    mask = _mask(call)
    dropout = call.dropout_p * call.training
    parts = projected.chunk(3 * heads, dim=2)  # head by head, so that nothing is copied into another order
    mixed = torch.cat([_head(parts[head::heads], mask, dropout) for head in range(heads)], dim=2)
    return taps.linear(mixed, call.out_proj_weight, call.out_proj_bias).transpose(0, 1).contiguous(), None


def _head(parts: tuple[Tensor, ...], mask: Tensor | None, dropout: float) -> Tensor:
    """Return softmax(QKᵀ/√width + mask)·V for `parts` Q, K and V, all of shape (batch, time, width)."""
    query, key, value = parts
    if mask is not None:  # torch also looks for rows that are masked as a whole
        return functional.scaled_dot_product_attention(query, key, value, mask, dropout)
    query, key = query.squeeze(0), key.squeeze(0)  # of plain matrices, K's gradient needs no copy into K's order
    shares = (query * query.shape[-1] ** -0.5 @ key.mT).softmax(-1)
    return (functional.dropout(shares, dropout) @ value.squeeze(0)).view_as(value)


def _is_usual(call: SimpleNamespace) -> bool:
    """Return whether a call is plain self-attention on (time, batch, width), with masks that are added to scores."""
    if not (call.query is call.key is call.value) or call.query.ndim != 3:
        return False
    time, batch, _ = call.query.shape
    masks = ((call.attn_mask, (time, time)), (call.key_padding_mask, (batch, time)))
    return (
        not (call.need_weights or call.add_zero_attn or call.use_separate_proj_weight)
        and not (call.is_causal and call.attn_mask is None)
        and all(each is None for each in (call.bias_k, call.bias_v, call.static_k, call.static_v))
        and all(mask is None or (mask.dtype, mask.shape) == (call.query.dtype, shape) for mask, shape in masks)
    )


def _mask(call: SimpleNamespace) -> Tensor | None:
    """Return what is added to the scores, of shape (batch, time, time) once it is broadcast."""
    mask: Tensor | None = call.attn_mask
    if call.key_padding_mask is None:
        return torch.full_like(call.attn_mask, -torch.inf).triu(1) if call.is_causal else mask  # torch trusts the hint
    padding: Tensor = call.key_padding_mask[:, None, :]
    return padding if mask is None else padding + mask
