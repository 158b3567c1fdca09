"""With centres or histograms of the inputs, one example still adds a vector of norm at most 1, on every path."""

import math

import numpy as np
import pytest
import torch
from torch import nn

from fedbucket import Standardize
from fedbucket.api.connect.gradient_function import GradientFunction
from fedbucket.api.connect.gradients import sum_clipped
from fedbucket.client.privacy.bounded_step import INPUTS, TALLY, TALLY_SIZE, build_step
from fedbucket.client.privacy.secret_slots import PADDING_SLOT, draw_round_slots
from fedbucket.networks.pytorch.per_example import float32_sum
from fedbucket.networks.pytorch.per_example.lazy_rows import split_stacked
from fedbucket.networks.pytorch.privacy.one_step import one_step
from fedbucket.protocol.centres import CentredLayer, Centres
from fedbucket.protocol.clipping import STATISTICS, Clipping
from fedbucket.protocol.errors import TrainingPaused
from fedbucket.protocol.scales import BINS, KNOTS, MISSING_BIN, ONE_BIN, ZERO_BIN, Column, ScaleSearch
from tests.support.neural.clipped import PausesOnce

SLOTS = 32


class Probe(nn.Module):
    """With the loss below, the gradient is target·input for the weight, and target for the bias."""

    def __init__(self, path, scales):
        super().__init__()
        self.path = path
        self.scales = Standardize(2) if scales else nn.Identity()
        self.layer = nn.Linear(2, 1)

    def forward(self, x):
        if "general" in self.path and (x == 777).any():
            raise ValueError("a bad row")
        x = self.scales(x)
        if "twice" in self.path:
            return (self.layer(x) + self.layer(x)) / 2
        return self.layer(x)


def loss(output, target):
    return output.mean() * target.sum()


@pytest.fixture(params=["outer", "product", "float32", "lazy", "general"])
def path(request, monkeypatch):
    if request.param == "float32":
        monkeypatch.setattr(float32_sum, "_WEIGHT_COUNT_RANGE", (1, 100))
    return request.param


def centred(centre=1.0, radius=2.0, norm=10.0):
    return Clipping(norm, "step", Centres(layers=(CentredLayer(name="layer", centre=(centre, centre), radius=radius),)))


def scaled(centre=0.0):
    columns = (Column(index=0, centre=centre), Column(index=1))
    return Clipping(1.0, "scales", ScaleSearch(layer="scales", queue=columns, columns_per_round=2, rounds_left=1))


def upload(path, rows, clipping, slots=None, dtype=torch.float32, **options):
    """Return the sum's three gradients and its statistics. Each row has two inputs and a target."""
    if slots is None:
        slots = np.full(SLOTS, PADDING_SLOT)
        slots[: 6 * len(rows) : 6] = np.arange(len(rows))
    inputs, targets = torch.tensor(rows, dtype=dtype).split([2, 1], dim=1)
    if path in ("product", "float32"):  # two positions per example
        inputs = torch.stack([inputs, inputs], dim=1)
    elif path == "lazy":
        inputs = split_stacked(inputs, targets)
        targets = None
    model = Probe(path, scales=clipping.phase == "scales").to(dtype)
    options |= {"clip_norm": clipping.norm, "phase": clipping.phase, "query": clipping.query, "micro_batch": 16}
    return flatten(
        one_step(model, loss, inputs, targets, slots=slots, learning_rate=32, declared_examples=32, **options)
    )


def flatten(step):
    return np.concatenate([-step["layer.weight"].ravel(), -step["layer.bias"], step[STATISTICS]])


ROWS = [[2, 1, 1], [4, 5, 1], [3, 3, math.nan]]  # the offsets are (1, 0) and (3, 4); the last example fails
CENTRED_SUM = math.sqrt(0.93) * np.array([4, 4, 2]) / 10


def test_gradients_are_centred_and_offsets_are_clipped(path):
    vector = upload(path, ROWS, centred())
    np.testing.assert_allclose(vector[:3], CENTRED_SUM, rtol=1e-4)
    np.testing.assert_allclose(vector[-4:-2], math.sqrt(0.04 * 0.9) * np.array([0.5 + 0.6, 0.8]))
    np.testing.assert_allclose(vector[-2:], math.sqrt(0.04 * 0.1))


@pytest.mark.parametrize("path", ["twice", "general twice"])
def test_a_layer_that_is_called_twice_has_no_offsets(path):
    vector = upload(path, ROWS, centred())
    np.testing.assert_allclose(vector[:3], CENTRED_SUM, rtol=1e-4)
    assert not vector[-4:].any()


def test_submitted_gradients_are_centred_before_they_are_clipped():
    def gradients(weights, batch, seeds):
        return {"layer.weight": batch["x"][:, None], "layer.bias": np.ones((16, 1))}

    weights = {"layer.bias": np.zeros(1), "layer.weight": np.zeros((1, 2))}
    columns = {"x": np.array([[2.0, 1.0]])}
    clipping = centred(centre=100.0)
    function = GradientFunction(gradients, None, columns, list(weights), {}, 16)
    tally = np.zeros(TALLY_SIZE)
    total = sum_clipped(function, weights, columns, np.array([0]), clipping.norm, np.zeros, tally, clipping.query)
    sums = {"layer.bias": total[:1], "layer.weight": total[1:], TALLY: tally, INPUTS: np.zeros(4)}
    submitted = flatten(build_step(sums, clipping, rate=1.0, slots=16))
    np.testing.assert_allclose(submitted[:-4], upload("outer", [[2, 1, 1]], clipping)[:-4])


def test_histograms_hold_only_valid_examples(path):
    vector = upload(path, [[12, 0, 1], [math.nan, 1, 1], [5, 5, math.nan]], scaled(centre=10.0))
    expected = np.zeros((2, BINS))
    expected[0, [*np.searchsorted(KNOTS, [1, 3]), MISSING_BIN]] = [0.5, 0.5, 1]
    expected[1, [ZERO_BIN, ONE_BIN]] = 1
    np.testing.assert_allclose(vector, [0, 0, 0, *expected.ravel() / math.sqrt(2)])


@pytest.mark.parametrize("path", ["product", "general"])
def test_an_infinite_offset_removes_a_finite_gradient(path):
    assert not upload(path, [[1e200, 1e200, 1e-200]], centred(), dtype=torch.float64).any()


HOSTILE = [
    centred(),
    centred(0.0, radius=1e-30, norm=1e-30),
    centred(1e30, radius=1e30, norm=1e30),
    centred(-1e30, radius=1e-30, norm=1.0),
    scaled(),
    scaled(1e30),
]


@pytest.mark.lengthy
@pytest.mark.parametrize("clipping", HOSTILE)
def test_added_and_replaced_examples_stay_within_the_bound(path, clipping):
    extremes = [0.0, 1e-44, 1 + math.sqrt(2), 777, 1e6, 3e38, -3e38, math.inf, math.nan]
    without = upload(path, ROWS, clipping)
    neighbours = np.array([upload(path, [*ROWS, [value, value, 1]], clipping) for value in extremes])
    assert 0.999 < np.linalg.norm(neighbours - without, axis=1).max() <= 1
    assert np.linalg.norm(neighbours[:, None] - neighbours, axis=2).max() <= 2


@pytest.mark.lengthy
@pytest.mark.parametrize("clipping", [centred(), scaled()])
def test_examples_outside_the_sample_add_nothing(path, clipping):
    rows = [[number, 2.5, 1] for number in range(12)]
    slots = draw_round_slots(len(rows), SLOTS, 0.3, np.random.default_rng(0).random)
    sample = [rows[index] for index in slots if index != PADDING_SLOT]
    assert 0 < len(sample) < len(rows)
    np.testing.assert_allclose(upload(path, rows, clipping, slots), upload(path, sample, clipping), rtol=1e-5)


@pytest.mark.lengthy
@pytest.mark.parametrize("clipping", [centred(), scaled()])
def test_a_checkpoint_keeps_the_statistics(path, clipping):
    checkpointer = PausesOnce()
    with pytest.raises(TrainingPaused):
        upload(path, 2 * ROWS, clipping, checkpointer=checkpointer)
    resumed = upload(path, 2 * ROWS, clipping, checkpointer=checkpointer)
    np.testing.assert_array_equal(resumed, upload(path, 2 * ROWS, clipping))
