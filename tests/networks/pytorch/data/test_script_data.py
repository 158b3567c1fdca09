"""Tuples and dicts of arrays are data sets with one example per row."""

import pandas as pd
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.networks.pytorch.checks.input_checks import has_large_rows, loads_without_own_code
from fedbucket.networks.pytorch.data.script_data import to_dataset
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.errors import RequestError, TaskError

NUMBERS = 50 + 10 * torch.randn(60, 2, generator=torch.Generator().manual_seed(0))
CODES = 10 + torch.arange(60) % 4
EVENTS = (CODES[:, None] > 11).float()


class Mixed(nn.Module):
    def __init__(self, scales=True):
        super().__init__()
        self.scale = fedbucket.Standardize(2, centre=50, scale=10) if scales else nn.Identity()
        self.table = nn.Embedding(14, 2)
        self.head = nn.Linear(4, 1)

    def forward(self, numbers, codes):
        return self.head(torch.cat([self.scale(numbers), self.table(codes).flatten(1)], dim=1))


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize(
    ("inputs", "options"),
    [
        (
            (pd.DataFrame(NUMBERS.numpy()), pd.DataFrame(CODES.numpy(), dtype="int8")),
            {"epsilon": None, "local_epochs": 3},
        ),
        ({"codes": CODES.numpy(), "numbers": NUMBERS}, {"epsilon": 20, "learning_rate": 0.3}),
    ],
)
def test_several_inputs_train(inputs, options):
    rows = (inputs, EVENTS)
    loss = nn.BCEWithLogitsLoss()
    run = fedbucket.simulate(Mixed, rows, loss, sites=2, test=rows, rounds=8, baselines=False, quiet=True, **options)
    assert run.summary["test_examples"] == 60
    assert run.summary["metrics"]["federated"]["auc"] > 0.9


@pytest.mark.parametrize("inputs", [NUMBERS, (NUMBERS, CODES)])
def test_targets_may_have_several_parts(inputs):
    _, targets = to_dataset((inputs, (CODES, EVENTS)), "data")[3]
    assert targets == (13, 1)


@pytest.mark.parametrize("container", [list, tuple])
@pytest.mark.parametrize("rows", [5, 60])
def test_two_examples_stay_two_examples(container, rows):
    patients = container([(NUMBERS, EVENTS), (NUMBERS[:rows], EVENTS[:rows])])
    assert to_dataset(patients, "data") is patients


@pytest.mark.parametrize(
    ("data", "message"), [(((NUMBERS, CODES[1:]), EVENTS), "one length"), ({"numbers": NUMBERS}, "only a dict")]
)
def test_a_wrong_form_is_explained(data, message):
    with pytest.raises(TaskError, match=message):
        to_dataset(data, "data")


def test_nested_frames_need_one_order_of_columns():
    frame = pd.DataFrame(NUMBERS.numpy(), columns=["age", "dose"])
    sites = {"north": ((frame, CODES), EVENTS), "south": ((frame[["dose", "age"]], CODES), EVENTS)}
    with pytest.raises(RequestError, match="moves"):
        fedbucket.simulate(Mixed, sites)


def test_codes_are_no_large_inputs():
    task = task_of({"model": lambda: Mixed(scales=False), "data": print}, "")
    dataset = to_dataset(((NUMBERS, CODES), EVENTS), "data")
    assert loads_without_own_code(task, dataset)
    assert has_large_rows(task, dataset)
    assert not has_large_rows(task, to_dataset(((NUMBERS / 50, CODES), EVENTS), "data"))


@pytest.mark.parametrize("form", [pd.Series, pd.DataFrame])
@pytest.mark.parametrize("odd", [3, None, pd.NA, 0.5, float("inf")])
@pytest.mark.parametrize(
    "look_up",
    [nn.Embedding(14, 2), lambda codes: nn.functional.one_hot(codes - 1, 14)[..., :2], lambda codes: NUMBERS[codes]],
)
def test_one_value_changes_no_other_example(form, odd, look_up):
    model = Mixed(scales=False)
    del model.table
    model.table = look_up
    task = task_of({"model": lambda: model, "data": print}, "")
    inputs = (pd.DataFrame({"age": [odd, 70], "dose": [1, 2]}), form([odd, 2**24 + 1]))
    dataset = to_dataset((inputs, EVENTS[:2]), "data", task)
    numbers, codes, _ = list_tensors(dataset[1])
    assert (numbers.dtype, codes.dtype) == (torch.float32, torch.int64)
    assert (numbers.tolist(), codes.item()) == ([70, 2], 2**24 + 1)
    assert list_tensors(dataset[0])[1].item() == (3 if isinstance(odd, int) else -(2**31))


@pytest.mark.parametrize(
    ("loss", "dtype"),
    [
        (nn.CrossEntropyLoss(), torch.int64),
        (nn.MultiMarginLoss(), torch.int64),
        (lambda scores, labels: scores.gather(1, labels[:, None]).mean(), torch.int64),
        (torch.dist, torch.float32),
    ],
)
def test_a_missing_label_leaves_the_others_classes(loss, dtype):
    task = task_of({"model": lambda: nn.Linear(2, 2), "data": print, "loss": loss}, "")
    _, label = to_dataset((NUMBERS[:2], pd.Series([None, 1])), "data", task)[1]
    assert (label.item(), label.dtype) == (1, dtype)
