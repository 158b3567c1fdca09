"""In the recipe for a head on fixed features, no example changes another's features."""

import torch
from torch import nn

from examples.recipes.fixed_features import compute_features


def test_an_extreme_example_changes_no_bit_of_the_others():
    base = nn.Sequential(nn.Conv2d(1, 3, 3), nn.BatchNorm2d(3), nn.Dropout(), nn.Flatten(), nn.Linear(75, 33))
    images = torch.randn(20, 1, 7, 7)
    with_extreme = compute_features(base.train(), torch.cat([1e6 * images[:1], images]))
    assert torch.equal(with_extreme[1:], compute_features(base.train(), images))
