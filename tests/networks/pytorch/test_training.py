"""Local training, compared with hand-written steps on a problem with two weights and a bias."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from torch.nn import BatchNorm1d, Dropout, Linear, Module, Sequential
from torch.utils.data import TensorDataset

from fedbucket.networks.pytorch.local_epochs.gradient_descent import fit
from fedbucket.networks.pytorch.metrics.evaluation import evaluate
from fedbucket.networks.pytorch.privacy.secret_seeds import seed_secretly
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.code import derive_seed
from fedbucket.protocol.settings import TrainSettings
from tests.support.neural.task_file import task

# Least squares: the loss is the mean of (x·w + b − y)², whose gradient is known. `seen` records each batch's targets.
LOSS = """
def loss(output, target):
    seen.append(target.flatten().tolist())
    return ((output - target) ** 2).mean()

def metrics(output, target):
    return {"error": ((output - target) ** 2).mean()}

seen = []
"""
GENERATOR = np.random.default_rng(3)
INPUTS = GENERATOR.standard_normal((8, 2)).astype(np.float32)
TARGETS = (INPUTS @ [[1.0], [-2.0]] + 0.5 + GENERATOR.standard_normal((8, 1))).astype(np.float32)
DATA = TensorDataset(torch.from_numpy(INPUTS), torch.from_numpy(TARGETS))
START = np.array([0.3, -0.1, 0.2])  # the two initial weights, then the bias
RATE = 0.05
STEPS = 5

Vector = NDArray[np.float64]


@pytest.fixture
def squares(tmp_path: Path) -> Task:
    """Return a task with the least-squares loss."""
    return task(tmp_path, LOSS)


def initial_module() -> Linear:
    module = Linear(2, 1)
    with torch.no_grad():
        module.weight.copy_(torch.from_numpy(START[None, :2]))
        module.bias.copy_(torch.from_numpy(START[2:]))
    return module


def initial_predictions(inputs: np.ndarray) -> Vector:
    slopes = START[:2]
    bias = START[2]
    return inputs @ slopes + bias


def weights(module: Linear) -> Vector:
    slopes = module.weight.detach().double().numpy()
    bias = module.bias.detach().double().numpy()
    return np.append(slopes.ravel(), bias)


def gradient(w: Vector) -> Vector:
    """Return the gradient of the loss over all examples."""
    rows = np.column_stack([INPUTS.astype(np.float64), np.ones(8)])
    residuals = rows @ w - TARGETS[:, 0]
    return 2 / len(rows) * rows.T @ residuals


def trained_weights(squares: Task, **settings: Any) -> Vector:
    """Return the weights after STEPS steps of `fit`. Without a batch size, each epoch is one step."""
    module = initial_module()
    fit(squares, module, DATA, TrainSettings(learning_rate=RATE, **settings), seed=1, epochs=STEPS, device="cpu")
    return weights(module)


def by_hand(step: Callable[[Vector, int], Vector]) -> Vector:
    """Return the weights after STEPS steps. Step n, counted from 1, subtracts step(w, n)."""
    w = START
    for number in range(1, STEPS + 1):
        w = w - step(w, number)
    return w


def test_sgd_steps_against_the_gradient(squares: Task):
    expected = by_hand(lambda w, _: RATE * gradient(w))
    assert trained_weights(squares) == pytest.approx(expected, abs=1e-6)


def test_momentum_accumulates_gradients(squares: Task):
    velocity = np.zeros(3)

    def step(w: Vector, _: int) -> Vector:
        nonlocal velocity
        velocity = 0.9 * velocity + gradient(w)
        return RATE * velocity

    assert trained_weights(squares, momentum=0.9) == pytest.approx(by_hand(step), abs=1e-6)


def test_adam_matches_its_formula(squares: Task):
    first_moment = np.zeros(3)
    second_moment = np.zeros(3)

    def step(w: Vector, number: int) -> Vector:
        nonlocal first_moment, second_moment
        first_moment = 0.9 * first_moment + 0.1 * gradient(w)
        second_moment = 0.999 * second_moment + 0.001 * gradient(w) ** 2
        unbiased_first = first_moment / (1 - 0.9**number)
        unbiased_second = second_moment / (1 - 0.999**number)
        return RATE * unbiased_first / (np.sqrt(unbiased_second) + 1e-8)

    assert trained_weights(squares, optimizer="adam") == pytest.approx(by_hand(step), abs=1e-6)


def test_proximal_term_pulls_towards_the_initial_weights(squares: Task):
    def step(w: Vector, _: int) -> Vector:
        return RATE * (gradient(w) + 1.5 * (w - START))

    pulled = trained_weights(squares, proximal_mu=1.5)
    assert pulled == pytest.approx(by_hand(step), abs=1e-6)
    unconstrained = trained_weights(squares)
    assert np.linalg.norm(pulled - START) < np.linalg.norm(unconstrained - START)


def test_long_gradients_are_clipped(squares: Task):
    limit = 0.5
    assert np.linalg.norm(gradient(START)) > limit

    def step(w: Vector, _: int) -> Vector:
        unclipped = gradient(w)
        return RATE * unclipped * min(1, limit / np.linalg.norm(unclipped))

    assert trained_weights(squares, gradient_clip=limit) == pytest.approx(by_hand(step), abs=1e-6)
    assert trained_weights(squares, gradient_clip=1e6) == pytest.approx(trained_weights(squares), abs=0)


def test_epoch_losses_exclude_the_proximal_term(squares: Task):
    """The term has no gradient at the start, so both runs begin their second epoch at the same, moved weights."""
    plain = TrainSettings(learning_rate=RATE)
    proximal = TrainSettings(learning_rate=RATE, proximal_mu=2.0)
    plain_losses = fit(squares, initial_module(), DATA, plain, seed=1, epochs=2, device="cpu").losses
    proximal_losses = fit(squares, initial_module(), DATA, proximal, seed=1, epochs=2, device="cpu").losses
    assert plain_losses[1] < plain_losses[0]
    assert proximal_losses == pytest.approx(plain_losses)


def test_epoch_loss_is_the_mean_over_examples(squares: Task):
    settings = TrainSettings(learning_rate=1e-30, proximal_mu=2.0, batch_size=3)  # the weights do not move
    losses = fit(squares, initial_module(), DATA, settings, seed=1, epochs=2, device="cpu").losses
    residuals = initial_predictions(INPUTS) - TARGETS[:, 0]
    assert losses == [pytest.approx(np.mean(residuals**2), rel=1e-5)] * 2


def test_each_epoch_takes_each_example_once(squares: Task):
    squares.module.seen.clear()
    fit(
        squares, initial_module(), DATA, TrainSettings(learning_rate=RATE, batch_size=3), seed=1, epochs=4, device="cpu"
    )
    batches = squares.module.seen
    assert [len(batch) for batch in batches] == [3, 3, 2] * 4
    epochs = np.concatenate(batches).reshape(4, len(DATA)).tolist()
    all_targets = sorted(TARGETS[:, 0].tolist())
    for epoch in epochs:
        assert sorted(epoch) == all_targets
    assert len({tuple(epoch) for epoch in epochs}) > 1  # the order differs between epochs


def test_without_a_batch_size_a_step_takes_all_examples(squares: Task):
    squares.module.seen.clear()
    fit(squares, initial_module(), DATA, TrainSettings(learning_rate=RATE), seed=1, epochs=3, device="cpu")
    assert [len(batch) for batch in squares.module.seen] == [8] * 3


def test_training_is_a_function_of_its_seed(squares: Task):
    def result(seed: int) -> Vector:
        torch.manual_seed(np.random.default_rng().integers(1000))  # the global generator's state must not matter
        module = initial_module()
        fit(squares, module, DATA, TrainSettings(learning_rate=RATE, batch_size=3), seed=seed, epochs=2, device="cpu")
        return weights(module)

    assert np.array_equal(result(1), result(1))
    assert not np.array_equal(result(1), result(2))


def test_dropout_is_seeded_and_off_in_evaluation(squares: Task):
    def module() -> Module:
        return Sequential(Dropout(0.5), initial_module())

    def result(seed: int) -> Vector:
        net = module()
        fit(squares, net, DATA, TrainSettings(learning_rate=RATE), seed=seed, epochs=STEPS, device="cpu")
        assert net.training
        return weights(net[1])

    assert np.array_equal(result(1), result(1))
    assert not np.array_equal(result(1), result(2))
    assert not np.allclose(result(1), trained_weights(squares))
    plain = evaluate(squares, initial_module(), DATA, "cpu")
    net = module()
    assert evaluate(squares, net, DATA, "cpu") == plain
    fit(squares, net, DATA, TrainSettings(learning_rate=RATE), seed=1, epochs=STEPS, device="cpu")
    assert np.array_equal(weights(net[1]), result(1))  # dropout is on again after the evaluation


def test_buffers_change_only_in_training(squares: Task):
    net = Sequential(BatchNorm1d(2), initial_module())
    fit(squares, net, DATA, TrainSettings(learning_rate=RATE), seed=1, epochs=2, device="cpu")
    mean = INPUTS.mean(axis=0)
    var = INPUTS.var(axis=0, ddof=1)
    # After two steps with torch's momentum of 0.1, the initial statistics have the weight 0.9² = 0.81.
    assert net[0].running_mean.numpy() == pytest.approx(0.19 * mean, rel=1e-4)
    assert net[0].running_var.numpy() == pytest.approx(0.81 + 0.19 * var, rel=1e-4)
    assert net[0].num_batches_tracked == 2
    before = {name: tensor.clone() for name, tensor in net.state_dict().items()}
    evaluate(squares, net, DATA, "cpu")
    for name, tensor in net.state_dict().items():
        assert torch.equal(tensor, before[name]), name


def test_metrics_cover_all_examples_at_once(squares: Task):
    generator = np.random.default_rng(5)
    inputs = generator.standard_normal((2500, 2)).astype(np.float32)  # enough rows for three evaluation batches
    targets = generator.standard_normal((2500, 1)).astype(np.float32)
    metrics = evaluate(
        squares, initial_module(), TensorDataset(torch.from_numpy(inputs), torch.from_numpy(targets)), "cpu"
    )
    residuals = initial_predictions(inputs) - targets[:, 0]
    assert metrics == {"error": pytest.approx(np.mean(residuals**2), rel=1e-5)}


def test_frozen_weights_stay(squares: Task):
    module = initial_module()
    module.bias.requires_grad_(requires_grad=False)
    fit(squares, module, DATA, TrainSettings(learning_rate=RATE, proximal_mu=0.1), seed=1, epochs=3, device="cpu")
    slope, _, bias = weights(module)
    initial_slope, _, initial_bias = START
    assert bias == pytest.approx(initial_bias, abs=1e-7)
    assert slope != pytest.approx(initial_slope, abs=1e-3)


def test_seeds_depend_on_every_part_and_fit_torch():
    seeds = {derive_seed(*parts) for parts in [(0, "a", 1), (0, "a", 2), (0, "b", 1), (1, "a", 1), (0, "a"), ("0a", 1)]}
    assert len(seeds) == 6
    assert all(0 <= seed < 2**63 for seed in seeds)
    assert derive_seed(7, "initial weights") == derive_seed(7, "initial weights")


def test_whole_torch_generator_state_is_secret():
    """NumPy's Mersenne Twister, given the same 624 words of state, is the reference."""
    secret = np.random.default_rng(5).random(624)
    seed_secretly(lambda count: secret[:count])  # it asks for one value for the GPU's seed, and then for all 624
    reference = np.random.MT19937()
    key = (secret * 2.0**32).astype(np.uint32)
    # At position 624, the generator regenerates its words before the first draw, as it does after seeding.
    reference.state = {"bit_generator": "MT19937", "state": {"key": key, "pos": 624}}
    expected = reference.random_raw(700) % 2**31  # for an int32, torch keeps the low 31 bits of a word
    assert torch.empty(700, dtype=torch.int32).random_().tolist() == expected.tolist()


@pytest.mark.parametrize(("shape", "batch_size"), [((3,), 1024), ((3, 224, 224), 16), ((512,), 128)])
def test_large_examples_are_evaluated_a_few_at_a_time(squares: Task, shape: tuple[int, ...], batch_size: int):
    """To limit the activations' memory, a batch holds 2¹⁶ input values, but at least 16 and at most 1,024 examples."""
    batch_sizes = []

    class Mean(torch.nn.Module):
        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            batch_sizes.append(len(inputs))
            return inputs.flatten(1).mean(1, keepdim=True)

    row_count = batch_size + 1
    dataset = TensorDataset(torch.zeros(row_count, *shape), torch.zeros(row_count, 1))
    evaluate(squares, Mean(), dataset, "cpu")
    assert batch_sizes == [1, batch_size, 1]  # the first call, on one row, measures the size of the outputs
