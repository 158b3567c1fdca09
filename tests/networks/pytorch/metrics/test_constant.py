"""A constant is fitted to the examples that score it, so it has too few values to copy them."""

import math
import warnings

import pytest
import torch
from sklearn.metrics import r2_score
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.learners.results.scores import ONLY_MEANS
from fedbucket.networks.pytorch.metrics.all_scores import score_best_constant, score_constant, score_module
from fedbucket.networks.pytorch.metrics.held_out import measure_module
from tests.support.neural.scans import build_threshold, dice, dice_loss, draw_scans, make_scoring_task


def draw(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("shapes", [[(16, 16)] * 3, [(16, 16), (8, 12), (12, 12)]])
def test_the_constant_does_not_copy_masks(shapes):
    scans = draw_scans(shapes)
    lesion_everywhere = sum(2 * 9 / (9 + math.prod(shape)) for shape in shapes) / 3
    task = make_scoring_task(loss=dice_loss, metrics=dice)
    assert score_best_constant(task, build_threshold(), scans).metrics["dice"] == pytest.approx(lesion_everywhere)
    assert score_constant(task, build_threshold(), scans, scans).metrics["dice"] == pytest.approx(lesion_everywhere)


@pytest.mark.parametrize(
    ("shape", "averaged_axes"),
    [
        ((3, 3, 8, 8), (0, 2, 3)),
        ((3, 8, 8, 3), (0, 1, 2)),
        ((3, 12, 12), (0, 1, 2)),
        ((3, 24, 2), (0, 1)),
        ((3, 64), (0, 1)),
        ((3, 12), (0,)),
        ((200, 20), (0,)),
    ],
)
def test_an_autoencoders_constant_has_few_values(shape, averaged_axes):
    images = draw(*shape)
    expected = (images - images.mean(dim=averaged_axes, keepdim=True)).square().mean().item()
    constant = score_best_constant(make_scoring_task(loss=nn.MSELoss()), nn.Tanh(), TensorDataset(images, images))
    assert constant.metrics["loss"] == pytest.approx(expected, rel=1e-4)


def test_r2_still_compares_with_each_outputs_mean():
    images = draw(5, 64)
    scores = score_module(make_scoring_task(loss=nn.MSELoss()), nn.Tanh(), TensorDataset(images, images))
    assert scores.metrics["r2"] == pytest.approx(r2_score(images, images.tanh(), multioutput="variance_weighted"))


def test_the_constant_does_not_learn_which_of_many_classes_occur():
    examples = TensorDataset(draw(10, 500), torch.arange(10))
    constant = score_best_constant(make_scoring_task(loss=nn.CrossEntropyLoss()), nn.Identity(), examples)
    assert constant.metrics["loss"] == pytest.approx((math.log(10) + 9 * math.log(499 / 0.9)) / 10, rel=1e-4)
    assert constant.metrics["accuracy"] == pytest.approx(0.1)


MEAN_IMAGE = torch.linspace(-2, 2, 64)
IMAGES = MEAN_IMAGE + draw(40, 64)


def build_autoencoder(share):
    """Return a model that outputs the mean image, and a share of an image's deviation from it."""
    model = nn.Linear(64, 64)
    model.load_state_dict({"weight": share * torch.eye(64), "bias": (1 - share) * MEAN_IMAGE})
    return model


@pytest.mark.parametrize(
    ("share", "loss", "expected"), [(0, nn.MSELoss(), [ONLY_MEANS]), (0.2, nn.MSELoss(), []), (0, nn.L1Loss(), [])]
)
def test_an_autoencoder_of_the_mean_image_gets_a_warning(share, loss, expected):
    examples = TensorDataset(IMAGES, IMAGES)
    measures, notices = measure_module(make_scoring_task(loss=loss), build_autoencoder(share), examples, "cpu")
    assert measures["loss"] < measures["loss_of_constant"]
    assert notices == expected


@pytest.mark.lengthy
def test_a_rehearsal_warns_of_the_mean_image():
    options = {"epsilon": None, "local_epochs": 1, "rounds": 1, "learning_rate": 1e-6, "baselines": False}
    examples = IMAGES, IMAGES
    with warnings.catch_warnings(record=True, action="always") as caught:
        fedbucket.simulate(build_autoencoder(0), examples, nn.MSELoss(), sites=2, test=examples, quiet=True, **options)
    assert sum(ONLY_MEANS.sentence in str(warning.message) for warning in caught) == 1
