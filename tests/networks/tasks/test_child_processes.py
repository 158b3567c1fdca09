"""A process that a task spawns imports the task's code as it was checked, even if the files have changed since."""

import gc
import json
import subprocess
import sys

import numpy as np
import pytest

from fedbucket.networks.arrays.task import load_array_task
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.task_files import read_task_files
from tests.support.federations.connected import run_successfully
from tests.support.patience import WAIT_TIMEOUT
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
LASTING_POOL_TASK = """
from multiprocessing import Pool
import numpy as np

POOLS = []

def count_rows():
    print("counting", flush=True)
    return 7

def initial_weights():
    POOLS.append(Pool(1))
    return {"w": np.zeros(1)}

def train(weights, source, config):
    return weights

def evaluate(weights, source, split):
    rows = POOLS[0].apply_async(count_rows).get(timeout=60)
    return {"rows": rows}, rows
"""
DRAWING_TASK = """
import sys
HAD_TORCH = "torch" in sys.modules
import json, multiprocessing
import numpy as np, torch

def draw():
    return HAD_TORCH, torch.rand(1).item(), np.random.rand()

def model():
    return torch.nn.Linear(1, 1)

def data(source, split):
    with multiprocessing.Pool(1, maxtasksperchild=1) as pool:
        print(json.dumps([pool.apply(draw) for _ in range(2)]), file=sys.__stdout__)
"""
CALL_DATA = """
from pathlib import Path
from fedbucket.networks.pytorch.user_task.task import load_task
load_task(Path("task.py")).data("", "train")
"""
# This task starts no worker, which would be slow for each example. It records each call whose workers would fail.
WATCHFUL_TASK = """
import sys, traceback
from pathlib import Path
import torch

ROWS = torch.randn(100, 4, generator=torch.Generator().manual_seed(0))

def watch():
    is_importable = any(entry.endswith(__name__) for entry in sys.path)
    if not is_importable or sys.modules[__name__].Rows is not Rows:
        with Path(__file__).with_name("unshared.txt").open("a") as file:
            print([frame.name for frame in traceback.extract_stack(limit=8)], file=file)

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        watch()
        return ROWS[index], int(ROWS[index, 0] > 0)

def model():
    watch()
    return torch.nn.Linear(4, 2)

def data(source, split):
    watch()
    return Rows()

def metrics(output, target):
    watch()
    return {"accuracy": (output.argmax(1) == target).float().mean().item()}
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


@pytest.mark.lengthy
def test_a_worker_that_outlives_its_call_imports_the_task(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("FEDBUCKET_SCRATCH", str(tmp_path / "scratch"))
    (tmp_path / "task.py").write_text(LASTING_POOL_TASK)
    task = load_array_task(tmp_path / "task.py")
    with task.running("a call that starts no process"):
        pass
    assert not (tmp_path / "scratch").exists()

    weights = task.initial_weights(seed=0)
    with task.module.POOLS[0]:
        assert task.evaluate(weights, "", "test") == ({"rows": 7}, 7)
    assert capfd.readouterr().out == ""
    del task
    gc.collect()
    assert list((tmp_path / "scratch").rglob("*.py")) == []


@pytest.mark.lengthy
@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no fork server by default")
def test_workers_of_data_start_with_torch_loaded_and_draw_different_numbers(tmp_path):
    (tmp_path / "task.py").write_text(DRAWING_TASK)
    command = [sys.executable, "-c", CALL_DATA]  # this process may have started its fork server already
    printed = subprocess.check_output(command, cwd=tmp_path, timeout=WAIT_TIMEOUT)
    had_torch, torch_draws, numpy_draws = zip(*json.loads(printed), strict=True)
    assert had_torch == (True, True)
    assert len(set(torch_draws)) == 2
    assert len(set(numpy_draws)) == 2


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.parametrize("options", [("--no-baselines",), pytest.param((), marks=pytest.mark.slow)])
def test_every_call_of_a_run_could_start_a_worker(tmp_path, options):
    sites = ("--client", "north=100", "--client", "south=100")
    run_successfully("new", tmp_path / "study", *sites, "--mechanism", "dp-sgd", "--rounds", 1)
    (tmp_path / "study/task.py").write_text(WATCHFUL_TASK)
    run_successfully("check", tmp_path / "study/federation.toml")
    run_successfully("run", tmp_path / "study/federation.toml", "--out", tmp_path / "run", "--simulate", *options)
    unshared = tmp_path / "study/unshared.txt"
    assert not unshared.exists(), set(unshared.read_text().splitlines())
