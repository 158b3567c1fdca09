"""A process that train() spawns imports the task's code as it was checked, even if the files have changed since."""

import sys

import numpy as np
import pytest

from fedbucket.networks.arrays.task import load_array_task
from fedbucket.networks.pytorch.task import load_task
from fedbucket.protocol.task_files import read_task_files
from tests.support.settings import federation_settings

ROWS = """
class Rows(list):
    def __getitem__(self, index):
        return 7.0
"""
TORCH_TASK = """
import torch
from rows import Rows

def model():
    return torch.nn.Linear(1, 1)

def data(source, split):
    return None

def collate(examples):
    return sum(examples)

def train(model, source, round_):
    options = {"num_workers": 1, "multiprocessing_context": "spawn", "collate_fn": collate}
    (total,) = torch.utils.data.DataLoader(Rows([0, 0]), batch_size=2, **options)
    model.bias.data.fill_(total)
"""
NUMPY_TASK = """
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

def initial_weights():
    return {}

def step(weights):
    return {"w": weights["w"] + 7}

def train(weights, source, config):
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(step, weights).result()
"""


@pytest.mark.lengthy
def test_loader_worker_runs_the_approved_modules(tmp_path):
    (tmp_path / "task.py").write_text(TORCH_TASK)
    (tmp_path / "rows.py").write_text(ROWS)
    approved = read_task_files(tmp_path).sha256
    task = load_task(tmp_path, None, approved)
    _reloaded = load_task(tmp_path, None, approved)  # loading it again must not break the first copy
    (tmp_path / "rows.py").write_text(ROWS.replace("7", "8"))
    module = task.model(0)
    path = list(sys.path)
    task.train(module, "", 0)
    assert module.bias.item() == 14  # two rows of 7; the changed file would give 16
    assert sys.path == path


@pytest.mark.lengthy
def test_a_numpy_task_of_one_file_can_spawn_processes(tmp_path):
    (tmp_path / "task.py").write_text(NUMPY_TASK)
    task = load_array_task(tmp_path / "task.py")
    assert task.train({"w": np.zeros(1)}, "", federation_settings(), "alder", 0)["w"] == 7
