"""The fixture `gpu`: this machine's GPU or, with FEDBUCKET_STAND_IN_GPU, stand-ins for CUDA and for MPS."""

import os
import sys
from dataclasses import dataclass

import pytest
import torch

from fedbucket.client.device import check_device


@dataclass(frozen=True)
class Gpu:
    """A device under test. `rules` are those of a stand-in, and None for a real GPU."""

    name: str
    has_float64: bool
    rules: object = None


def pytest_generate_tests(metafunc):
    """Run a test of `gpu` on each kind of device, and one of `cuda` only on those with float64."""
    if "gpu" in metafunc.fixturenames:
        kinds = _list_kinds()
        if "cuda" in metafunc.fixturenames:
            kinds = [kind for kind in kinds if kind.endswith("cuda")]
        if "mps" in metafunc.fixturenames:
            kinds = [kind for kind in kinds if kind.endswith("mps")]
        metafunc.parametrize("gpu", kinds, indirect=True)


def _list_kinds():
    if "FEDBUCKET_STAND_IN_GPU" in os.environ:
        return ["like-cuda", "like-mps"]
    if torch.cuda.is_available():
        return ["cuda"]
    if torch.backends.mps.is_available():
        return ["mps"]
    raise pytest.UsageError(f"torch {torch.__version__} finds neither a CUDA device nor an Apple GPU here")


@pytest.fixture
def gpu(request, monkeypatch):
    if request.param == "cuda":
        yield Gpu("cuda:0", has_float64=True)
    elif request.param == "mps":
        yield Gpu("mps", has_float64=False)
    else:
        yield from _use_stand_in(monkeypatch, has_float64=request.param == "like-cuda")


@pytest.fixture
def cuda(gpu):
    """A GPU that can train privately."""
    return gpu


@pytest.fixture
def mps(gpu):
    """A GPU without float64."""
    return gpu


def _use_stand_in(monkeypatch, has_float64):
    from tests.support.neural import second_device

    def check_other_devices(device, source):
        if not second_device.DEVICE.startswith(device):  # with or without its index
            check_device(device, source)

    second_device.install()
    for name, module in list(sys.modules.items()):
        if name.startswith("fedbucket.") and vars(module).get("check_device") is check_device:
            module.check_device = check_other_devices  # for good, because later imports copy it
    rules = second_device.Rules(has_float64)
    monkeypatch.setattr(second_device, "RULES", rules)
    yield Gpu(second_device.DEVICE, has_float64, rules)
    assert not rules.refusals, f"an error about devices was swallowed: {rules.refusals[0]}"
