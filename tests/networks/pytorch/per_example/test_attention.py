"""Attention under example-level DP matches torch's implementation."""

from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, linear, multi_head_attention_forward

from fedbucket.networks.pytorch.per_example.attention import multi_head_attention
from fedbucket.networks.pytorch.per_example.layer_hooks import Taps
from tests.support.neural.clipped import clipped_gradient_sum, reference_clipped_sum

CAUSAL_MASK = torch.ones(5, 5, dtype=torch.bool).triu(1)
# Each function takes an example, and returns keyword arguments for `MultiheadAttention.forward`.
CALLS = {
    "plain": lambda x: {},
    "causal": lambda x: {"attn_mask": CAUSAL_MASK, "is_causal": True},
    "wrongly called causal": lambda x: {"attn_mask": CAUSAL_MASK.T, "is_causal": True},
    # A token counts as padding if its first feature is positive. The mask's shape is (sequences, tokens).
    "padded": lambda x: {"key_padding_mask": x[:, :, 0].T > 0},
    "all padding": lambda x: {"key_padding_mask": x[:, :, 0].T < 100},  # true for every token
    "causal and padded": lambda x: {"attn_mask": CAUSAL_MASK, "key_padding_mask": x[:, :, 0].T > 0},
    "a mask for each head": lambda x: {
        "attn_mask": torch.stack([CAUSAL_MASK, CAUSAL_MASK.T] * 3)
    },  # 2 sequences × 3 heads
    "other keys": lambda x: {"key": x.sin()},
    "other values": lambda x: {"value": x.sin()},
    "with weights": lambda x: {"need_weights": True},
    "no batch": lambda x: dict.fromkeys(("query", "key", "value"), x[:, 0]),
}


class Attending(nn.Module):
    """Calls attention with the arguments `CALLS[call]`. An example has the shape (5 tokens, 2 sequences, 12)."""

    def __init__(self, call: str, **options: Any) -> None:
        super().__init__()
        self.call = CALLS[call]
        self.layer = nn.MultiheadAttention(embed_dim=12, num_heads=3, **options)

    def forward(self, x: Tensor) -> Tensor:
        example = x[0]  # the batch has one example
        defaults = {"query": example, "key": example, "value": example, "need_weights": False}
        arguments = defaults | self.call(example)
        outputs = self.layer(**arguments)
        logits = torch.cat([output.view(-1) for output in outputs if output is not None])
        return logits.unsqueeze(0)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("call", "options"),
    [(call, {}) for call in CALLS]
    + [("plain", options) for options in ({"bias": False}, {"add_bias_kv": True}, {"add_zero_attn": True})],
)
def test_the_gradients_are_those_of_torchs_attention(call: str, options: dict[str, bool]) -> None:
    torch.manual_seed(0)
    model = Attending(call, **options).double()
    x = torch.randn(7, 5, 2, 12).double()
    y = torch.arange(7)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3)  # by default, the biases would be zero
    sums = clipped_gradient_sum(model, cross_entropy, x, y, 1.0).tensors
    torch.testing.assert_close(sums, reference_clipped_sum(model, x, y, 1.0))


@pytest.mark.parametrize("call", ["plain", "causal"])
@pytest.mark.parametrize("training", [True, False])
def test_dropout_applies_only_in_training(call: str, training: bool) -> None:
    model = Attending(call, dropout=0.5).train(training)
    x = torch.randn(1, 5, 2, 12)
    with Taps({}):  # replaces torch's attention with fedbucket's implementation
        is_repeatable = torch.equal(model(x), model(x))
        if training:
            assert not is_repeatable
        else:
            assert is_repeatable


@pytest.mark.parametrize(
    ("argument", "shape", "dtype", "is_fast"),
    [
        ("attn_mask", (5, 5), torch.float32, True),
        ("attn_mask", (5, 5), torch.bool, False),
        ("attn_mask", (6, 5, 5), torch.float32, False),  # 2 sequences × 3 heads
        ("key_padding_mask", (2, 5), torch.float32, True),
        ("key_padding_mask", (2, 5), torch.bool, False),
    ],
)
def test_only_an_additive_mask_for_all_heads_takes_the_fast_path(
    argument: str, shape: tuple[int, ...], dtype: torch.dtype, is_fast: bool
) -> None:
    torch.manual_seed(0)
    layer = nn.MultiheadAttention(embed_dim=12, num_heads=3)
    x = torch.randn(5, 2, 12)
    mask = torch.rand(shape) < 0.4
    mask[..., 0] = False  # every token can attend to the first
    arguments = {
        **dict.fromkeys(("query", "key", "value"), x),
        **dict.fromkeys(("in_proj_bias", "out_proj_bias", "bias_k", "bias_v")),
        "embed_dim_to_check": 12,
        "num_heads": 3,
        "in_proj_weight": layer.in_proj_weight,
        "out_proj_weight": layer.out_proj.weight,
        "add_zero_attn": False,
        "dropout_p": 0.0,
        "need_weights": False,
        argument: mask.to(dtype),
    }
    taps = Mock(linear=Mock(wraps=linear))
    torch.testing.assert_close(multi_head_attention(taps, **arguments), multi_head_attention_forward(**arguments))
    assert taps.linear.called == is_fast
