"""A convolution's clipped gradients equal autograd's, and stay within the bound, for any geometry."""

import numpy as np
import pytest
import torch
from torch import nn

from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.per_example import gradients, layer_hooks
from fedbucket.networks.pytorch.per_example.clipped_sum import ClippedGradients
from fedbucket.networks.pytorch.per_example.patches import cut_patches

CLIP_NORM = 0.01
UNEVEN = {"kernel_size": (2, 3), "stride": (2, 1), "padding": (1, 2), "dilation": (3, 2)}
OPTIONS = {
    "uneven": UNEVEN,
    "pointwise": {"kernel_size": 1, "stride": 2},
    "one patch": {"kernel_size": (7, 8)},
    "few patches": {"kernel_size": 6},
    "groups": UNEVEN | {"groups": 2},
    "reflect": UNEVEN | {"padding_mode": "reflect"},
    "replicate": UNEVEN | {"padding_mode": "replicate"},
    "circular": UNEVEN | {"padding_mode": "circular"},
    "float32 sums": UNEVEN | {"in_channels": 140, "out_channels": 160},
    "one channel": {"in_channels": 1, "kernel_size": 3, "padding": 1},
}
UNEVEN_SIGNAL = {"kernel_size": 3, "stride": 2, "padding": 1, "dilation": 3}
SIGNAL_OPTIONS = {
    "uneven": UNEVEN_SIGNAL,
    "pointwise": {"kernel_size": 1},
    "one patch": {"kernel_size": 19},
    "one channel": UNEVEN_SIGNAL | {"in_channels": 1},
    "no bias": UNEVEN_SIGNAL | {"bias": False},
    "groups": UNEVEN_SIGNAL | {"groups": 2},
    "same": {"kernel_size": 3, "padding": "same"},
    "circular": UNEVEN_SIGNAL | {"padding_mode": "circular"},
    "float32 sums": UNEVEN_SIGNAL | {"in_channels": 200, "out_channels": 220},
}


def loss(output, target):
    return (output.sin().flatten(1).sum(dim=1) * target).sum()


def flatten(tensors):
    return torch.cat([tensor.double().flatten() for tensor in tensors])


def test_patches_equal_those_of_unfold():
    images = torch.randn(2, 3, 7, 6)
    by_channel = nn.functional.unfold(images, **UNEVEN).unflatten(1, (3, -1))
    assert torch.equal(cut_patches(images, **UNEVEN), by_channel.transpose(1, 2).flatten(1, 2))


@pytest.mark.parametrize("name", OPTIONS)
def test_clipped_sum_is_right_and_bounded(name):
    torch.manual_seed(0)
    layer = nn.Conv2d(**{"in_channels": 4, "out_channels": 6} | OPTIONS[name])
    assert_right_and_bounded(layer, torch.randn(4, layer.in_channels, 7, 8))


@pytest.mark.parametrize("name", SIGNAL_OPTIONS)
def test_clipped_sum_of_signals_is_right_and_bounded(name):
    torch.manual_seed(0)
    layer = nn.Conv1d(**{"in_channels": 4, "out_channels": 6} | SIGNAL_OPTIONS[name])
    assert_right_and_bounded(layer, torch.randn(4, layer.in_channels, 19))


def test_patches_are_formed_for_few_large_images_at_a_time(monkeypatch):
    patch_sizes = []

    def cut_and_record(images, **options):
        patches = cut_patches(images, **options)
        patch_sizes.append(patches.numel())
        return patches

    limit = 20_000
    monkeypatch.setattr(layer_hooks, "cut_patches", cut_and_record)
    monkeypatch.setattr(gradients, "_PRODUCT_CHUNK", limit)
    ClippedGradients(nn.Conv2d(1, 2, 3), loss, CLIP_NORM)(torch.randn(16, 1, 30, 30), torch.ones(16), np.arange(16))
    assert max(patch_sizes) <= limit


def assert_right_and_bounded(layer, images):
    images[3] = torch.nan
    targets = torch.ones(4)
    expected = 0
    for image in images[:3]:
        gradient = flatten(torch.autograd.grad(loss(layer(image[None]), 1), layer.parameters()))
        expected += gradient * CLIP_NORM / gradient.norm()

    sum_clipped = ClippedGradients(layer, loss, CLIP_NORM, micro_batch=16)
    slots = np.full(32, PADDING_SLOT)
    slots[[1, 5, 20, 21]] = range(4)
    total = flatten(sum_clipped(images, targets, slots).tensors.values())
    slots[5] = PADDING_SLOT
    without_one = flatten(sum_clipped(images, targets, slots).tensors.values())

    assert (total - expected).norm() < 1e-3 * CLIP_NORM
    assert 0.999 * CLIP_NORM < (total - without_one).norm() <= CLIP_NORM
