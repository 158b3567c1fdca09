"""A model that calls `view` on images is vectorised, and gets autograd's gradient even if it writes in place."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.func import vmap
from torch.nn.functional import cross_entropy

from fedbucket.networks.pytorch.per_example.layer_hooks import Taps, per_example_mode
from fedbucket.networks.pytorch.per_example.row_sums import bind_rows
from tests.support.neural.clipped import clipped_gradient_sum, reference_clipped_sum

FEATURES = 100


def write_view(images):
    images.view(-1, FEATURES).mul_(3)
    return images.flatten(1)


def write_base(images):
    flat = images.view(-1, FEATURES)
    images[:, 0] *= 3
    return flat


def write_one_of_two_views(images):
    first = images.view(-1, FEATURES)
    second = images.view(2, -1)
    second[0] *= 3
    return first


SPELLINGS = {
    "fixed width": lambda images: images.view(-1, FEATURES),
    "fixed batch": lambda images: images.view(images.size(0), -1),
    "keyword": lambda images: images.view(size=(-1, FEATURES)),
    "view_as": lambda images: images.view_as(torch.empty(1, FEATURES)),
    "in-place activation": lambda images: images.view(-1, FEATURES).relu_(),
    "written view": write_view,
    "written base": write_base,
    "two views": write_one_of_two_views,
}


class Network(nn.Module):
    def __init__(self, flatten, convolution):
        super().__init__()
        self.flatten = flatten
        self.convolution = convolution
        self.head = nn.Linear(FEATURES, 3)

    def forward(self, inputs):
        return self.head(self.flatten(self.convolution(inputs)))


@pytest.mark.parametrize("is_signal", [False, True])
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_view_is_vectorised_and_right(spelling, is_signal):
    torch.manual_seed(0)
    model = Network(SPELLINGS[spelling], nn.Conv1d(2, 4, 3) if is_signal else nn.Conv2d(2, 4, 3))
    x = torch.randn(5, 2, 27) if is_signal else torch.randn(5, 2, 7, 7)
    y = torch.from_numpy(np.arange(5) % 3)
    assert bind_rows(model, cross_entropy, 1.0, None, x, y).stacked is not None
    total = clipped_gradient_sum(model, cross_entropy, x, y, clip_norm=1.0).tensors
    torch.testing.assert_close(total, reference_clipped_sum(model, x, y, clip_norm=1.0), rtol=0, atol=1e-5)


def test_view_of_a_wrong_size_still_fails():
    model = Network(lambda images: images.view(-1, 99), nn.Conv2d(2, 4, 3))
    with pytest.raises(RuntimeError, match="invalid for input of size"):
        bind_rows(model, cross_entropy, 1.0, None, torch.randn(5, 2, 7, 7), torch.zeros(5).long())


def test_scoring_never_copies_a_view():
    """Without a gradient, torch does not count writes under vmap, so a copy could silently go stale."""

    def score(row):
        with per_example_mode(Taps({})):
            return row.T.view(-1)

    with pytest.raises(RuntimeError, match="view size is not compatible"):
        vmap(score)(torch.randn(2, 3, 4))
