"""Everyday mistakes in a script are refused, and neither data nor the parent can make a correct script fail."""

import math

import numpy as np
import pytest
import torch

from fedbucket.api.connect.gradient_function import GradientFunction
from fedbucket.api.connect.gradient_probe import GradientProbe
from fedbucket.protocol import keys
from fedbucket.protocol.errors import InvalidTensorFile, TaskError, UnsupportedModel
from fedbucket.protocol.weights import layout
from tests.support.federations.connected import poll
from tests.support.neural.linear import ZEROS, draw_rows, gradients, start


def make_classifier(prepare):
    def compute(weights, batch, seeds):
        inputs = prepare(batch[0])
        targets = np.array([-1.0, 1.0])[batch[1]]  # fails for an unusual label
        return gradients(weights, (inputs, targets[:, None]), seeds)

    return GradientFunction(compute, None, (None, None), ["weight"], {}, batch_size=64)


def run_probe(probe, function, dtype):
    with probe.watch(function, ZEROS, {"0": np.zeros((0, 3), dtype), "1": np.zeros(0, int)}):
        pass


BATCH_STATISTICS = {
    "maximum": ("int64", lambda x: x / x.max()),
    "minimum": ("uint8", lambda x: x - x.min()),
    "large bytes": ("uint8", lambda x: x / 255 if x.max() > 1 else x),
    "large floats": ("float32", lambda x: x / 255 if x.max() > 1 else x),
    "negative values": ("float32", lambda x: x - min(x.min(), 0)),
    "gaps": ("float64", lambda x: np.where(np.isnan(x), np.nanmean(x, 0), x)),
    "coded gaps": ("float64", lambda x: np.where(x == -999, np.median(x, 0), x)),
    "infinities": ("float32", lambda x: np.where(np.isinf(x), x[np.isfinite(x)].max(), x)),
}


@pytest.mark.parametrize("fault", BATCH_STATISTICS)
def test_statistic_that_needs_unusual_values_is_refused(fault):
    dtype, prepare = BATCH_STATISTICS[fault]
    probe = GradientProbe()
    run_probe(probe, make_classifier(lambda x: x / 255), dtype)  # this verdict must not carry over
    with pytest.raises(TaskError, match="depends on other examples"):
        run_probe(probe, make_classifier(prepare), dtype)


@pytest.mark.parametrize("dtype", ["bool", "uint8", "int8", "uint64", "float16", "float64"])
@pytest.mark.parametrize("prepare", [np.nan_to_num, np.log1p, np.asarray_chkfinite, lambda x: x / x.max(1)[:, None]])
def test_correct_function_passes_and_gets_unusual_values_once(dtype, prepare):
    seen = []

    def record(inputs):
        seen.append(inputs)
        return prepare(inputs)

    function = make_classifier(record)
    probe = GradientProbe()
    run_probe(probe, function, dtype)
    seen.clear()
    run_probe(probe, function, dtype)
    assert np.max(seen) <= 1


def test_running_maximum_is_refused_again():
    largest = 1

    def scale(inputs):
        nonlocal largest
        largest = max(largest, inputs.max())
        return inputs / largest

    function = make_classifier(scale)
    probe = GradientProbe()
    for _ in range(3):
        with pytest.raises(TaskError, match="restart Python"):
            run_probe(probe, function, "uint8")


@pytest.mark.lengthy
@pytest.mark.parametrize("last_update", [201, math.inf])
def test_loss_with_state_after_a_warm_up_is_refused(tmp_path, last_update):
    calls = 0
    scale = 1.0

    def loss(output, target):
        nonlocal calls, scale
        error = (output - target).square().mean()
        value = error.item()
        calls += 1
        if 200 < calls <= last_update:
            scale = 0.9 * scale + 0.1 * value
        return error / scale

    federation = start(tmp_path)
    round_ = poll(federation.connect())
    model = torch.nn.Linear(3, 1, bias=False)
    for _ in range(2):
        with pytest.raises(UnsupportedModel, match=r"round.train.*running mean"):
            round_.train(model, draw_rows(300), loss)
    assert federation.count_charges() == 0


def test_random_loss_that_logs_is_accepted_on_extreme_data(tmp_path):
    history = []

    def loss(output, target):
        error = (output + torch.randn(1) - target).square().mean()
        history.append(error.item())
        return error

    inputs, targets = draw_rows(300)
    inputs[:3, 0] = [np.nan, np.inf, 3e38]
    assert poll(start(tmp_path).connect()).train(torch.nn.Linear(3, 1, bias=False), (inputs, targets), loss)


@pytest.mark.parametrize(
    "weights",
    [
        {"weight": np.zeros((1, 2), np.float32)},
        {"weight": np.zeros((1, 3), np.float16)},
        {"other": ZEROS["weight"]},
        ZEROS | {"extra": np.array(1)},
    ],
)
def test_changed_model_never_reaches_the_script(tmp_path, weights):
    federation = start(tmp_path)
    federation.bucket.create(str(keys.Model("loop", 1)), layout.dump(weights, {}))
    with pytest.raises(InvalidTensorFile, match="not the agreed model"):
        poll(federation.connect())


def test_first_model_must_have_the_shapes_of_the_template(tmp_path):
    round_ = poll(start(tmp_path).connect())
    with pytest.raises(TaskError, match=r"expected \(1, 4\)"):
        round_.submit_gradients(lambda *_: pytest.fail("called"), draw_rows(300), like={"weight": np.zeros((1, 4))})


def test_failing_example_changes_no_other_gradient():
    function = make_classifier(lambda x: x)
    batch = {"0": draw_rows(64)[0], "1": np.arange(64) % 2}
    seeds = np.arange(64, dtype=np.uint32)
    expected = function(ZEROS, batch, seeds)
    batch["1"][7] = 5
    expected[7] = np.nan
    np.testing.assert_array_equal(function.compute_or_nan(ZEROS, batch, seeds), expected)


def test_weights_that_overflow_on_one_example_do_not_stop_the_site(tmp_path, caplog):
    def poisson_gradients(weights, batch, seeds):
        scores = (batch[0] * weights["weight"]).sum(axis=1)
        rates = np.array([math.exp(score) for score in scores])
        return {"weight": ((rates[:, None] - batch[1]) * batch[0])[:, None]}

    federation = start(tmp_path, initial={"weight": np.array([[10, 0, 0]], np.float32)})
    inputs, targets = draw_rows(300)
    inputs[7, 0] = 99
    assert poll(federation.connect()).submit_gradients(poisson_gradients, (inputs, targets))
    assert caplog.text.count("OverflowError") == 1
    assert "1 examples were left out" in caplog.text
