"""Group normalisation on the vectorised path behaves like torch's."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from fedbucket.networks.pytorch.per_example.group_norm import group_norm
from tests.support.neural.clipped import clipped_gradient_sum, reference_clipped_sum


@pytest.mark.parametrize("affine", [True, False])
@pytest.mark.parametrize("sides", [(), (5,), (5, 6), (3, 4, 5)])
def test_gradient_is_that_of_autograd(sides, affine):
    torch.manual_seed(0)
    first = [nn.Linear(2, 12), nn.Conv1d(2, 12, 2), nn.Conv2d(2, 12, 2), nn.Conv3d(2, 12, 2)][len(sides)]
    model = nn.Sequential(first, nn.GroupNorm(3, 12, eps=0.1, affine=affine), nn.ReLU(inplace=True), nn.Flatten())
    for weight in model.parameters():
        nn.init.normal_(weight)
    x = torch.randn(3, 2, *sides)
    y = torch.arange(3)
    total = clipped_gradient_sum(model, cross_entropy, x, y, clip_norm=1.0).tensors
    torch.testing.assert_close(total, reference_clipped_sum(model, x, y, clip_norm=1.0), rtol=0, atol=1e-5)


@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last])
def test_output_keeps_the_layout_and_dtype(memory_format):
    images = torch.randn(2, 4, 3, 3).bfloat16().contiguous(memory_format=memory_format)
    output = group_norm(images, 2, torch.ones(4), torch.zeros(4))
    assert output.stride() == images.stride()
    assert output.dtype == torch.bfloat16


def test_one_value_per_group_is_refused():
    with pytest.raises(ValueError, match="more than 1 value"):
        group_norm(torch.randn(1, 4), num_groups=4)
