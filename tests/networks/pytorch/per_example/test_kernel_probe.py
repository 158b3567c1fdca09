"""If a torch kernel's rounding depends on adjacent rows of the batch, examples are computed one at a time.

Such a kernel *couples* rows, and `kernel_probe` detects it. A *movement* is the change of a result when one row is
removed. The privacy guarantee needs it to be at most 1 here. `slots` holds the row at each position of the batch.
"""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.per_example import clipped_sum, kernel_probe
from fedbucket.networks.pytorch.privacy import correct_count
from fedbucket.networks.pytorch.user_task.task import Task
from tests.support.neural.clipped import clipped_gradient_sum, ordered_slots, slots_without_row

CPU = torch.device("cpu")
ROWS = 16


def faulty_sin(rows):
    """Like a SIMD kernel: a large element changes the last bit of the results of its two neighbours."""
    large = (rows.detach().abs() > 1000).flatten()
    near = (large.roll(1) | large.roll(-1)).view(rows.shape)
    relative_error = near.to(rows.dtype) * torch.finfo(rows.dtype).eps
    return rows.sin() * (1 + relative_error)


class FaultySin(torch.autograd.Function):
    """Applies `faulty_sin` to the whole micro-batch under `vmap`, as a kernel would."""

    @staticmethod
    def forward(rows):
        return faulty_sin(rows)

    @staticmethod
    def setup_context(ctx, inputs, output):
        pass

    @staticmethod
    def vmap(info, dimensions, rows):
        return faulty_sin(rows), dimensions[0]


class Magnifier(nn.Module):
    """Turns the last bit of `faulty_sin` into the prediction, and so into the whole gradient."""

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(1, 2)
        # Class 0 wins by its bias, unless a rounding error of about 1e-7 raises the logit of class 1 to about 100.
        self.head.weight.data = torch.tensor([[0.0], [1e9]])
        self.head.bias.data = torch.tensor([20.0, 0.0])

    def forward(self, x):
        return self.head(FaultySin.apply(x) - x.sin())


@pytest.fixture
def faulty_build(monkeypatch):
    monkeypatch.setitem(kernel_probe.OPERATIONS, "sin", faulty_sin)
    kernel_probe.couples_rows.cache_clear()
    yield
    kernel_probe.couples_rows.cache_clear()


def with_and_without_large_row():
    """Return two data sets with their slots: the second lacks row 5, which is large."""
    x = torch.ones(ROWS, 1)
    y = torch.zeros(ROWS, dtype=torch.long)
    slots = ordered_slots(ROWS)
    x[5] = 2000.0
    others = torch.arange(ROWS) != 5
    return (x, y, slots), (x[others], y[others], slots_without_row(slots, 5))


def movement_of_sum():
    sums = []
    for x, y, slots in with_and_without_large_row():
        clipped = clipped_gradient_sum(Magnifier(), cross_entropy, x, y, 1.0, slots=slots)
        flat_totals = [total.flatten() for total in clipped.tensors.values()]
        sums.append(torch.cat(flat_totals))
    first, second = sums
    return float((first - second).norm())


def movement_of_count():
    """Compare the counts of correct predictions. All labels are 1, which `Magnifier` predicts only after a fault."""
    task = Task(Path("task.py"), SimpleNamespace())
    first, second = (
        correct_count.count_correct(task, Magnifier(), TensorDataset(x, torch.ones_like(y)), "cpu", slots)
        for x, y, slots in with_and_without_large_row()
    )
    return abs(first - second)


@pytest.mark.usefixtures("faulty_build")
@pytest.mark.parametrize(("module", "movement"), [(clipped_sum, movement_of_sum), (correct_count, movement_of_count)])
def test_on_a_faulty_build_the_bound_holds_only_with_the_probe(module, movement, monkeypatch, caplog):
    assert movement() <= 1
    assert caplog.text.count("one at a time") == 1
    monkeypatch.setattr(module, "needs_single_rows", lambda *_: False)
    assert movement() > 1.9  # the large row also flips the predictions of its two neighbours


def test_a_count_probes_the_kernels_of_its_own_device(monkeypatch):
    probe = Mock(side_effect=KeyboardInterrupt)  # tensors on "meta" have no values, so the count cannot continue
    monkeypatch.setattr(correct_count, "needs_single_rows", probe)
    task = Task(Path("task.py"), SimpleNamespace())
    dataset = TensorDataset(torch.ones(ROWS, 1), torch.zeros(ROWS, dtype=torch.long))
    with pytest.raises(KeyboardInterrupt):
        correct_count.count_correct(task, nn.Linear(1, 2, device="meta"), dataset, "meta", ordered_slots(ROWS))
    assert probe.call_args.args[-1] == torch.device("meta")


@pytest.mark.usefixtures("faulty_build")
def test_only_models_with_the_faulty_operation_slow_down():
    model = nn.Linear(1, 1)
    assert not kernel_probe.needs_single_rows(model, {"linear", "relu"}, CPU)
    assert kernel_probe.needs_single_rows(model, {"sin_"}, CPU)
    # TorchScript hides its calls, so such a model may use any operation.
    assert kernel_probe.needs_single_rows(nn.Sequential(torch.jit.ScriptModule()), set(), CPU)


@pytest.mark.usefixtures("faulty_build")
def test_a_fault_in_the_gradient_alone_is_found(monkeypatch):
    def exact_forward(rows):
        """Return the exact sine, with the gradient of `faulty_sin`."""
        faulty = faulty_sin(rows)
        return rows.sin().detach() + (faulty - faulty.detach())

    monkeypatch.setitem(kernel_probe.OPERATIONS, "sin", exact_forward)
    assert kernel_probe.couples_rows("sin", CPU)


@pytest.mark.skipif(not torch.backends.mkl.is_available(), reason="builds without MKL are known to couple rows")
def test_a_build_with_mkl_passes_every_probe():
    assert [name for name in kernel_probe.OPERATIONS if kernel_probe.couples_rows(name, CPU)] == []


class Sine(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(7, 7)

    def forward(self, x):
        return self.layer(nn.functional.dropout(x)).sin()


@pytest.mark.parametrize("scale", [1.0, 1e30, float("nan"), 1e-42])
def test_gradients_are_row_independent_on_this_build(scale, monkeypatch):
    """The even rows' gradients must not depend on the odd rows, even if those are huge, NaN or subnormal.

    Without the probe, this fails on builds that lack MKL.
    """
    deltas = []  # each example's gradient with respect to the layer's output

    def record_deltas(_sums, gradients, *_):
        deltas.append(gradients[0].deltas)
        return 0  # the number of non-finite gradients

    monkeypatch.setattr(clipped_sum, "add_clipped", record_deltas)
    torch.manual_seed(0)
    model = Sine()
    x = torch.randn(ROWS, 3, 7)
    slots = ordered_slots(ROWS)
    x[1::2] *= scale
    even_rows_only = np.where(slots % 2 == 0, slots, PADDING_SLOT)
    for rows in (slots, even_rows_only):
        torch.manual_seed(1)
        clipped_gradient_sum(model, lambda output, _: output.sum(), x, torch.zeros(ROWS), 1.0, slots=rows)
    with_all, with_even = torch.cat(deltas).chunk(2)  # each of the two runs recorded one half
    assert torch.equal(with_all[::2], with_even[::2])
