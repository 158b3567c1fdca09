"""FedAvg's default rate for a low-rank adapter follows from the adapted layer's width, and not from the rank."""

from types import SimpleNamespace

import numpy as np
import pytest

from fedbucket.networks.tasks.local_rates import choose_local_rates

RANDOM = np.random.default_rng(0)
# 100 steps in all
SETTINGS = SimpleNamespace(
    rounds=10,
    strategy=SimpleNamespace(pretrained=None),
    train=SimpleNamespace(batch_size=10, local_epochs=1, shared_moments=True, moment_weights=False, fedavg_version=1),
    client=[SimpleNamespace(id="north", examples=100)],
)


def draw(*shape):
    return RANDOM.normal(0, 0.02, shape)


def find_rates(trained):
    return set(choose_local_rates(SETTINGS, trained).rates.values())


@pytest.mark.parametrize(
    "trained",
    [
        pytest.param({"a": draw(8, 625), "b": np.zeros((1875, 8))}, id="as in PEFT"),
        pytest.param({"down": draw(625, 4), "up": np.zeros((4, 1875))}, id="transposed"),
        pytest.param({"a": draw(4, 25, 5, 5), "b": np.zeros((64, 4, 1, 1))}, id="a convolution"),
        pytest.param({"a": draw(8, 625), "b": draw(1875, 8)}, id="already trained"),
        pytest.param(
            {"a": draw(1, 625), "b": np.zeros((625, 1)), "c": draw(64, 625), "d": np.zeros((625, 64))}, id="two ranks"
        ),
    ],
)
def test_an_adapter_gets_the_rate_of_its_layers_width(trained):
    assert find_rates(trained) == {0.005}  # 1.25 / √(625 · 100)
    assert not choose_local_rates(SETTINGS, trained).shared_moments


def test_a_short_study_of_an_adapter_with_a_head_gets_the_rate_of_160_steps():
    trained = {"a": draw(8, 625), "b": np.zeros((625, 8)), "head.weight": draw(2, 625), "head.bias": np.zeros(2)}
    assert find_rates(trained) == {0.004}  # 1.25 / √(625 · 160)


@pytest.mark.parametrize(
    ("trained", "inputs"),
    [
        pytest.param({"users": draw(1000, 16), "items": draw(500, 16)}, 16, id="embeddings"),
        pytest.param(
            {"0.weight": draw(8, 625), "0.bias": np.zeros(8), "1.weight": draw(625, 8), "1.bias": np.zeros(625)},
            625,
            id="an autoencoder",
        ),
        pytest.param({"hidden": draw(64, 25), "output": np.zeros((1, 64))}, 25, id="a zero output layer"),
    ],
)
def test_an_ordinary_network_keeps_its_rate(trained, inputs):
    (rate,) = find_rates(trained)
    assert rate == pytest.approx(2.5 / np.sqrt(inputs * 100), rel=0.02)
