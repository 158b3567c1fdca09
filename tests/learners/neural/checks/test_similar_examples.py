"""Repeated visits get a warning, and rows that are only sorted do not."""

import warnings

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset, random_split

import fedbucket
from fedbucket.learners.neural.checks.similar_examples import has_similar_neighbours

GENERATOR = torch.Generator().manual_seed(0)
NOISE = torch.randn(300, 8, generator=GENERATOR)
LEVELS = torch.randn(300, 8, generator=GENERATOR)
CLASSES = torch.arange(300) // 60


def draw_visits(per_patient):
    inputs = LEVELS.repeat_interleave(per_patient, dim=0)[:300] + 0.2 * NOISE
    return TensorDataset(inputs, inputs[:, :1])


VISITS = draw_visits(10)
INPUTS, TARGETS = VISITS.tensors
ALIKE = {
    "ten visits": VISITS,
    "two visits": draw_visits(2),
    "a few patients": TensorDataset(*VISITS[:50]),
    "a label per patient": TensorDataset(INPUTS, torch.arange(300) // 10 % 2),
    "own units and gaps": TensorDataset(torch.cat([INPUTS, 1e4 * NOISE[:, :1].log()], dim=1), TARGETS),
    "a random split": random_split(VISITS, [0.5, 0.5], GENERATOR)[0],
    "dicts": [{"image": row.numpy(), "name": "scan", "label": 0} for row in INPUTS],
}
UNLIKE = {
    "independent rows": TensorDataset(NOISE, TARGETS),
    "sorted by class": TensorDataset(5 * LEVELS[CLASSES] + NOISE, CLASSES),
    "sorted by a column": TensorDataset(NOISE[NOISE[:, 0].argsort()], TARGETS),
    "a sorted single input": TensorDataset(torch.linspace(0, 1, 300)[:, None], TARGETS),
    "few distinct rows": TensorDataset((NOISE[:, :3] > 1).float(), CLASSES),
    "one example per patient": list(zip(INPUTS.split(10), TARGETS.split(10), strict=True)),
    "gaps": TensorDataset(torch.full((99, 4), torch.nan), torch.zeros(99)),
    "one example": TensorDataset(*VISITS[:1]),
    "texts": ["a note"] * 30,
}


@pytest.mark.parametrize("name", ALIKE)
def test_visits_are_found(name):
    assert has_similar_neighbours(ALIKE[name])


@pytest.mark.parametrize("name", UNLIKE)
def test_other_examples_pass(name):
    assert not has_similar_neighbours(UNLIKE[name])


@pytest.mark.lengthy
def test_a_rehearsal_without_noise_names_the_data_sets():
    sites = {"north": VISITS, "south": UNLIKE["independent rows"]}
    options = {"epsilon": None, "local_epochs": 1, "rounds": 1, "baselines": False, "quiet": True}
    with warnings.catch_warnings(record=True, action="always") as caught:
        fedbucket.simulate(nn.Linear(8, 1), sites, nn.MSELoss(), test=VISITS, **options)
    texts = [str(warning.message).partition(" examples are far more alike") for warning in caught]
    assert [start for start, found, _ in texts if found] == ["Neighbouring test", "At north: Neighbouring training"]


@pytest.mark.lengthy
def test_personalising_warns():
    with pytest.warns(UserWarning, match="far more alike"):
        fedbucket.personalize(nn.Linear(8, 1), ALIKE["a few patients"], nn.MSELoss())
