"""A label beyond the classes is repaired in the losses that only newer versions of torch have."""

import pytest
import torch
from torch.nn import functional

from fedbucket.networks.pytorch.per_example.non_raising import nan_instead_of_errors


@pytest.mark.skipif(not hasattr(functional, "linear_cross_entropy"), reason="this version of torch lacks the loss")
def test_linear_cross_entropy_ignores_a_label_beyond_the_classes(normals):
    inputs = torch.from_numpy(normals((4, 5)))
    weight = torch.from_numpy(normals((3, 5)))
    labels = torch.tensor([0, 2, 1, 3])  # the last label is below the inputs' width, but is no class
    with nan_instead_of_errors():
        loss = functional.linear_cross_entropy(inputs, weight, labels)
    expected = functional.cross_entropy(inputs[:-1] @ weight.T, labels[:-1])
    torch.testing.assert_close(loss, expected)
