"""Personalisation of the global model at a site: validation folds, the choice of how far to adapt, and fine-tuning."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fedbucket.comparisons.cross_validation import split_folds
from fedbucket.comparisons.personalization.networks.adaptation import personalize_module
from fedbucket.comparisons.personalization.personalized import UNCHANGED
from fedbucket.networks.pytorch.metrics.evaluation import evaluate
from fedbucket.networks.pytorch.model_weights.weights import arrays_of
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.errors import TooFewRows
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.weights import layout
from fedbucket.tables.rows.training_rows import read_training_rows

X = torch.randn(240, 2, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def make_table(target, **more):
    task = "classification" if target["kind"] == "category" else "regression"
    columns = {"y": target, "x": {"kind": "numeric"}, "ward": {"kind": "category", "levels": ["a", "b"]}}
    return validate(Table, {"task": task, "target": "y", "model": "additive", "columns": columns, **more}, "[table]")


def test_each_person_is_validated_once_with_all_rows(tmp_path):
    lines = [f"p{row % 50},{row % 50},a,{row}" for row in range(200)]
    (tmp_path / "rows.csv").write_text("\n".join(["id,x,ward,y", *lines]))
    table = make_table({"kind": "numeric"}, version=2, person="id")
    rows, persons = read_training_rows(tmp_path / "rows.csv", table)
    folds = split_folds(persons, count=5)
    person = rows.values["x"]  # x holds the person's number
    assert 100 < len(rows) < 200  # the other rows are held out
    validated_rows = np.concatenate([held for _, held in folds])
    assert sorted(validated_rows) == list(range(len(rows)))
    for fitted, held in folds:
        assert len(held) > 0
        assert set(person[fitted]).isdisjoint(person[held])


def test_many_rows_of_few_persons_are_refused():
    with pytest.raises(TooFewRows, match="got 9"):
        split_folds(np.arange(900) % 9, count=3)


def personalize(model, rows, weight, **options):
    """Personalise a model whose last layer has `weight`.

    Return the task, the module, the personalisation and the global model's weights.
    """
    task = task_of({"model": model, "data": lambda *_: rows}, "")
    module = task.model(seed=1)
    *_, last_layer = module.modules()
    last_layer.weight.data = torch.tensor(weight)
    last_layer.bias.data = torch.zeros(len(weight))
    global_model = layout.dump(arrays_of(module.state_dict()), {})
    module = task.model(seed=2)  # other random weights, which the global model must replace
    result = personalize_module(task, module, global_model, rows, **options)
    return task, module, result, layout.load(global_model)


class Bag(nn.Linear):
    """A linear layer on the mean of an example's tiles, whose number may vary."""

    def forward(self, tiles):
        return super().forward(tiles.mean(dim=1))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_model_that_is_wrong_for_the_client_is_corrected(is_nested):
    # The class depends on the first input, but the global model uses only the second.
    # A nested example is a dictionary that holds one or two copies of the inputs.
    bags = []
    for index, (x, y) in enumerate(zip(X, Y, strict=True)):
        copies = 1 + index % 2
        bags.append(({"tiles": x.repeat(copies, 1)}, y))
    rows = bags if is_nested else TensorDataset(X, Y)
    layer_class = Bag if is_nested else nn.Linear
    task, module, result, _ = personalize(lambda: layer_class(2, 2), rows, [[0.0, -1.0], [0.0, 1.0]], batch_size=16)
    assert evaluate(task, module, rows, "cpu")["accuracy"] > 0.9
    assert np.array_equal(result.tensors["weight"], module.weight.detach())


def test_rescaling_keeps_a_class_that_the_client_lacks():
    """The second input signals class 2, which this client never sees. `is_overdue` leaves no time for fine-tuning."""
    rows = TensorDataset(X * torch.tensor([1.0, 0.0]), Y)
    weight = [[-0.2, 0.0], [0.2, 0.0], [0.0, 0.2]]
    _, module, result, _ = personalize(lambda: nn.Linear(2, 3), rows, weight, is_overdue=lambda: True)
    assert result.strength == "recalibrated, and 0 steps of fine-tuning"
    assert result.ran_out_of_time
    assert module(torch.tensor([[0.0, 1.0]])).argmax() == 2


def test_a_model_that_cannot_be_improved_stays_as_it_is():
    """For inputs of zero, the model already predicts the targets: a probability of 0.5 for each class."""
    rows = TensorDataset(torch.zeros(12, 2), torch.full((12, 2), 0.5))
    _, _, result, start_weights = personalize(lambda: nn.Linear(2, 2), rows, [[1.0, 0.0], [0.0, 1.0]])
    assert result.strength == UNCHANGED
    assert all(np.array_equal(result.tensors[name], start_weights[name]) for name in start_weights)


@pytest.mark.lengthy
def test_frozen_weights_and_batch_statistics_stay():
    def model():
        return nn.Sequential(nn.Linear(2, 2).requires_grad_(requires_grad=False), nn.BatchNorm1d(2), nn.Linear(2, 2))

    _, _, result, start_weights = personalize(model, TensorDataset(X, Y), [[0.0, -1.0], [0.0, 1.0]])
    changed = {name for name in start_weights if not np.array_equal(result.tensors[name], start_weights[name])}
    assert changed == {"1.weight", "1.bias", "2.weight", "2.bias"}
