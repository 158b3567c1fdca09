"""One probe tells what a loss is, from made-up outputs."""

import pytest
import torch
from torch.nn import functional

from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe


def converting(output, labels):
    return functional.cross_entropy(output, labels.long())


def gaussian(output, targets):
    return functional.gaussian_nll_loss(output[:, 0], targets, output[:, 1])


def hurdle(output, targets):
    is_zero = functional.binary_cross_entropy_with_logits(output[:, 0], (targets == 0).float())
    return is_zero + (targets.sign() * (output[:, 1] - targets).square()).mean()


@pytest.mark.parametrize("loss", [converting, gaussian, hurdle])
def test_class_scores_differ_from_the_parameters_of_a_distribution(loss):
    assert LossProbe(loss, torch.zeros(2, 2), torch.zeros(2)).takes_class_labels() == (loss is converting)


@pytest.mark.parametrize(
    ("loss", "to_output", "expected"),
    [
        (functional.mse_loss, torch.clone, True),
        (functional.poisson_nll_loss, torch.clone, False),
        (functional.poisson_nll_loss, torch.log, True),
        (functional.binary_cross_entropy, torch.clone, False),
    ],
)
def test_a_loss_estimates_amounts_only_on_its_own_scale(loss, to_output, expected):
    amounts = torch.full((3,), 2.0)
    assert LossProbe(loss, torch.zeros(3), amounts).estimates(amounts, 0.5, to_output) == expected
