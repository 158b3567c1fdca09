"""The choice of a device, and the flags of TF32. `tests/devices` has the tests that need a second device."""

import subprocess
import sys

import pytest

from fedbucket.networks.pytorch.devices import choose_rehearsal_device

# The flags are global, and the newer ones cannot be unset, so they are tried in a process of their own.
TRY_FLAGS = """
import torch
from fedbucket.networks.pytorch.devices import disable_tf32

backends = torch.backends
OPERATIONS = [backends.cudnn.conv, backends.cudnn.rnn, backends.cuda.matmul]

def attempt(read):
    try:
        return read()
    except RuntimeError:
        return "contradicted"

def read_flags():
    older = [lambda: backends.cudnn.allow_tf32, lambda: backends.cuda.matmul.allow_tf32]
    newer = [owner.fp32_precision for owner in (*OPERATIONS, backends, backends.mkldnn.matmul)]
    others = [backends.cudnn.benchmark, backends.cudnn.deterministic, backends.cudnn.enabled]
    return [*map(attempt, older), attempt(torch.get_float32_matmul_precision), *newer, *others]

for change in [
    "backends.cudnn.benchmark = True",
    "backends.cuda.matmul.allow_tf32 = True",
    "torch.set_float32_matmul_precision('medium')",
    "backends.cudnn.allow_tf32 = False",
    "backends.cudnn.conv.fp32_precision = 'tf32'",
    "backends.fp32_precision = 'tf32'",
]:
    exec(change)
    before = read_flags()
    with disable_tf32():
        assert "tf32" not in [operation.fp32_precision for operation in OPERATIONS], change
    assert read_flags() == before, (change, before, read_flags())
"""


@pytest.mark.lengthy
def test_tf32_is_off_and_then_restored():
    result = subprocess.run([sys.executable, "-c", TRY_FLAGS], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_a_rehearsal_leaves_an_unsupported_device_with_a_warning():
    device, (notice,) = choose_rehearsal_device("xpu:0", is_private=False)
    assert device == "cpu"
    assert '"xpu:0"' in notice.sentence
