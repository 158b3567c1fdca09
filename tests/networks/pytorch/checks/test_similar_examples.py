"""Repeated visits get a warning, and rows that are only sorted do not."""

import json
import warnings

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset, random_split

import fedbucket
from fedbucket.networks.pytorch.checks.similar_examples import has_similar_neighbours
from tests.support.deployment.finished_client import deploy
from tests.support.learners.table_studies import cli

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
    "dicts with alike labels": [{"x": row[:3], "labels": alike} for row, alike in zip(NOISE, INPUTS, strict=True)],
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


TASK = """
import torch

def model():
    return torch.nn.Linear(8, 2)

def data(source, split):
    generator = torch.Generator().manual_seed(len(split))
    patients = torch.randn(20, 8, generator=generator).repeat_interleave(5, dim=0)
    visits = patients + 0.1 * torch.randn(100, 8, generator=generator)
    return torch.utils.data.TensorDataset(visits, torch.randint(2, (100,), generator=generator))
"""
FEDERATION = """
name = "study"
rounds = 1
round = { quorum = 1, deadline = "2h" }
train = { optimizer = "sgd", learning_rate = 0.1, local_epochs = 1, batch_size = 32 }
privacy = { mechanism = "none" }
client = [{ id = "a", examples = 100 }]
"""


@pytest.mark.lengthy
def test_a_sites_commands_warn(tmp_path):
    clients = tmp_path / "study/clients"
    clients.mkdir(parents=True)
    task = tmp_path / "task.py"
    task.write_text(TASK)
    (tmp_path / "study/federation.toml").write_text(FEDERATION)
    (tmp_path / "study/local.toml").write_text("baselines = false\n")
    (clients / "a.csv").touch()
    agreement = f'federation = "study"\ntask = "{task.as_posix()}"\nmechanisms = ["none"]\n'
    (clients / "a.toml").write_text(f'id = "a"\ndata = "a.csv"\n[[agreement]]\n{agreement}')
    cli("run", tmp_path / "study/federation.toml", "--out", tmp_path / "runs/study")
    client = deploy(tmp_path / "runs/study", tmp_path / "site")

    assert "Neighbouring training and held-out examples" in cli("client", "evaluate", client).output
    personalized = json.loads(
        cli("client", "personalize", client, "--out", tmp_path / "own.safetensors", "--json").stdout
    )
    assert "similar-examples" in [notice["code"] for notice in personalized["notices"]]
