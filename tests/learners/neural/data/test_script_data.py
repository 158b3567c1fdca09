"""Tuples and dicts of arrays are data sets with one example per row."""

import pandas as pd
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.learners.neural.checks.input_checks import loads_without_own_code, note_large_inputs
from fedbucket.learners.neural.data.script_data import to_dataset
from fedbucket.learners.neural.task import task_of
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


def test_the_advice_on_large_inputs_spares_the_codes():
    task = task_of({"model": lambda: Mixed(scales=False), "data": print}, "")
    dataset = to_dataset(((NUMBERS, CODES), EVENTS), "data")
    assert loads_without_own_code(task, dataset)
    (note,) = note_large_inputs(task, dataset)
    assert "only the numeric columns" in note
    assert "Sequential" not in note
    assert not note_large_inputs(task, to_dataset(((NUMBERS / 50, CODES), EVENTS), "data"))
