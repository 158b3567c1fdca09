"""The pooled baseline, which trains to convergence on all data."""

from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from torch.utils.data import TensorDataset

from fedbucket.comparisons.baselines.networks.convergence import train_to_convergence
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.settings import TrainSettings
from tests.support.neural.modules import module_file
from tests.support.neural.task_file import task
from tests.support.settings import federation_settings

LOSS = "def loss(output, target): return ((output - target) ** 2).mean()"
SEED = 4
MODEL = "def model(): return torch.nn.Linear(2, 1)"


@pytest.fixture
def squares(tmp_path: Path) -> Task:
    """Return a task that fits a linear model by least squares."""
    return task(tmp_path, MODEL, LOSS)


def rows(seed: int, count: int) -> TensorDataset:
    generator = np.random.default_rng(seed)
    inputs = generator.standard_normal((count, 2)).astype(np.float32)
    slopes = [[1.0], [-2.0]]
    intercept = 0.5
    noise = 0.1 * generator.standard_normal((count, 1))
    targets = (inputs @ slopes + intercept + noise).astype(np.float32)
    return TensorDataset(torch.from_numpy(inputs), torch.from_numpy(targets))


def least_squares(*datasets: TensorDataset) -> np.ndarray:
    site_inputs, site_targets = zip(*(dataset.tensors for dataset in datasets), strict=True)
    inputs = torch.cat(site_inputs).double().numpy()
    targets = torch.cat(site_targets).numpy()[:, 0]
    with_intercept = np.column_stack([inputs, np.ones(len(inputs))])
    coefficients, *_ = np.linalg.lstsq(with_intercept, targets, rcond=None)
    return coefficients


def weights(module: torch.nn.Module) -> np.ndarray:
    slopes = module.weight.detach().numpy().ravel()
    intercept = module.bias.detach().numpy()
    return np.append(slopes, intercept)


def test_baseline_finds_the_least_squares_solution(squares: Task):
    settings = TrainSettings(learning_rate=0.2)
    parts = [rows(1, 40), rows(2, 10), rows(3, 25)]
    pooled = weights(train_to_convergence(squares, parts, settings, SEED, "cpu"))
    assert pooled == pytest.approx(least_squares(*parts), abs=0.02)
    alone = weights(train_to_convergence(squares, parts[:1], settings, SEED, "cpu"))
    assert alone == pytest.approx(least_squares(parts[0]), abs=0.02)


def test_small_targets_are_learned_as_well_as_large_ones(squares: Task):
    """Scaled targets are tiny if their column's public range is far wider than a site's actual values."""
    inputs, targets = rows(1, 40).tensors
    small = TensorDataset(inputs, targets / 1000)
    fitted_weights = weights(train_to_convergence(squares, [small], TrainSettings(learning_rate=0.2), SEED, "cpu"))
    assert fitted_weights == pytest.approx(least_squares(small), abs=2e-5)


def test_baseline_ignores_the_proximal_term(squares: Task):
    plain = TrainSettings(learning_rate=0.2)
    proximal = TrainSettings(learning_rate=0.2, proximal_mu=5.0)
    first, second = (
        train_to_convergence(squares, [rows(1, 40)], settings, SEED, "cpu") for settings in (plain, proximal)
    )
    assert np.array_equal(weights(first), weights(second))


def test_baseline_is_deterministic(squares: Task):
    settings = TrainSettings(learning_rate=0.1, batch_size=7)
    first, second = (
        module_file(train_to_convergence(squares, [rows(1, 20)], settings, SEED, "cpu"), {}) for _ in range(2)
    )
    assert first == second


def test_divergence_returns_the_initial_weights(squares: Task):
    settings = TrainSettings(learning_rate=1e9)
    module = train_to_convergence(squares, [rows(1, 20)], settings, SEED, "cpu")
    initial_weights = safetensors.torch.load(initial_model(squares, federation_settings(train={"seed": SEED})))
    assert np.array_equal(module.weight.detach().numpy(), initial_weights["weight"].numpy())


def test_a_negative_loss_stops_at_convergence(tmp_path, capsys):
    loss = "def loss(output, target):\n    print('step')\n    return ((output - target) ** 2).mean() - 5"
    shifted = task(tmp_path, MODEL, loss)
    settings = TrainSettings(learning_rate=0.2)
    module = train_to_convergence(shifted, [rows(1, 40)], settings, SEED, "cpu")
    assert weights(module) == pytest.approx(least_squares(rows(1, 40)), abs=0.02)
    # The loss prints "step" on every call, and a task's output is redirected to stderr.
    # Without early stopping, training would take 1,000 epochs.
    assert 0 < capsys.readouterr().err.count("step") < 200
