"""An example that lists several crops, each a dict, needs collate()."""

import pytest
import torch
from torch import nn

from fedbucket.networks.pytorch.data.collation import collate_examples
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol.errors import TaskError
from tests.support.neural.tasks import assignment, make_task, separable, study, trainer

X, Y = separable()
CROP = {"image": X[0], "label": Y[0]}


def make_linear_task(examples):
    return make_task(model=lambda: nn.Linear(4, 2), data=lambda *_: examples)


@pytest.mark.parametrize("crops", [1, 2, 3])
def test_a_list_of_dicts_is_refused(crops):
    with pytest.raises(TaskError, match=r"list of dicts.*collate"):
        make_linear_task([[CROP] * crops] * 4).data("", "train")


@pytest.mark.parametrize("pair", [(CROP, CROP), [{"image": X[0]}, {"label": Y[0]}]])
def test_a_pair_of_dicts_is_accepted(pair):
    (batch,) = collate_examples(make_linear_task([pair]), [pair, pair])
    assert batch.targets["label"].shape == (2,)


def test_under_privacy_such_an_example_counts_as_zero():
    settings = study("dp-sgd")
    usable = list(zip(X, Y, strict=True))[1:]

    def train(first):
        task = make_linear_task([first, *usable])
        return trainer(task, settings)(assignment(settings, initial_model(task, settings))).difference

    with_crops = train([CROP, CROP])
    without_gradient = train((torch.full((4,), torch.nan), Y[0]))
    torch.testing.assert_close(dict(with_crops), dict(without_gradient))
