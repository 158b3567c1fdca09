"""A rehearsal warns of sliding windows, and not of examples that are only alike."""

import warnings

import pytest
import torch
from torch.utils.data import TensorDataset, random_split

import fedbucket
from fedbucket.comparisons.rehearsals.overlap import warn_of_overlap

GENERATOR = torch.Generator().manual_seed(0)
SERIES = torch.randn(1200, 3, generator=GENERATOR)
TOKENS = torch.randint(5, 99, (4000,), generator=GENERATOR)
WINDOWS = SERIES[:, 0].unfold(0, 24, 1)


def labelled(inputs):
    return TensorDataset(inputs, torch.zeros(len(inputs), 1))


def chunks(stride):
    return [
        {"text": "", "input_ids": [1, *chunk, 2, 0], "labels": 0} for chunk in TOKENS.unfold(0, 32, stride).tolist()
    ]


OVERLAPPING = {
    "few windows": labelled(WINDOWS[:24]),
    "rounded readings": labelled(WINDOWS.round()),
    "channels first": labelled(SERIES.unfold(0, 24, 12)),
    "channels last": labelled(SERIES.unfold(0, 24, 6).mT),
    "lags among other columns": labelled(torch.cat([SERIES[23:, 1:], WINDOWS[:, :2].flip(1)], dim=1)),
    "a target that is the next input": (SERIES[:-1], SERIES[1:, 0]),
    "a random split": random_split(labelled(WINDOWS), [0.8, 0.2], GENERATOR)[0],
    "chunks of a text": chunks(stride=28),
    "one of two sites": {"north": labelled(SERIES), "south": labelled(WINDOWS)},
}
SEPARATE = {
    "adjacent windows": labelled(SERIES.unfold(0, 12, 12)),
    "adjacent chunks": chunks(stride=32),
    "sorted columns": labelled(SERIES.round().sort(dim=0).values),
    "weekdays": labelled(torch.eye(7).repeat(50, 1)),
    "gaps": labelled(torch.full((99, 4), torch.nan)),
    "one example": labelled(SERIES[:1]),
    "texts": ["a note"] * 30,
}


@pytest.mark.parametrize("name", OVERLAPPING)
def test_overlap_is_found(name):
    assert len(warn_of_overlap(OVERLAPPING[name])) == 1


@pytest.mark.parametrize("name", SEPARATE)
def test_separate_examples_pass(name):
    assert warn_of_overlap(SEPARATE[name]) == []


def cut_into_windows(examples):
    windows = torch.cat([series.unfold(0, 25, 1) for series in examples])
    return windows[:, :-1], windows[:, -1:]


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("data", "options", "expected"),
    [
        (labelled(WINDOWS[:90]), {}, 1),
        (labelled(WINDOWS[:90]), {"epsilon": None}, 0),
        (list(SERIES[:, 0].split(45)), {"collate": cut_into_windows}, 0),
    ],
)
def test_private_rehearsal_warns_once(data, options, expected):
    with warnings.catch_warnings(record=True, action="always") as caught:
        run = fedbucket.simulate(torch.nn.Linear(24, 1), data, torch.nn.MSELoss(), sites=3, rounds=1, **options)
    assert sum("overlap" in str(warning.message) for warning in caught) == expected
    assert [notice.code for notice in run.result.notices].count("overlapping-examples") == expected
