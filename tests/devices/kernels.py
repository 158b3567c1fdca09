"""A GPU gets few, large kernels, and is rarely read, because Python is slow to start a kernel and a read waits."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import TensorDataset, default_collate

from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.local_epochs.gradient_descent import fit
from fedbucket.networks.pytorch.per_example import lazy_rows, micro_batch, row_sums
from fedbucket.networks.pytorch.privacy.private_examples import private_rows
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.centres import CentredLayer, Centres
from fedbucket.protocol.settings import TrainSettings

KINDS = ("tensors", "dataset", "collate")
CENTRES = Centres(layers=(CentredLayer.at_origin("7", 16),))  # as in a study that tunes itself


class Counter(TorchDispatchMode):
    """Counts the kernels on a device, the copies to it, and the reads from it."""

    def __init__(self):
        super().__init__()
        self.kernels = 0
        self.reads = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        starts_there = bool(args) and isinstance(args[0], torch.Tensor) and not args[0].is_cpu
        ends_there = isinstance(result, torch.Tensor) and not result.is_cpu
        if (starts_there or ends_there) and not function.is_view:
            self.kernels += 1
            self.reads += not ends_there and not isinstance(result, tuple | list)
        return result


def build_model(device):
    """Return a network with a narrow and a wide convolution, a normalisation and a linear layer."""
    torch.manual_seed(0)
    narrow = [nn.Conv2d(1, 8, 3), nn.GroupNorm(2, 8), nn.Tanh(), nn.AvgPool2d(2)]
    return nn.Sequential(*narrow, nn.Conv2d(8, 16, 2), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, 3)).to(
        device
    )


def draw_images(count, side=8):
    generator = torch.Generator().manual_seed(side)
    return torch.randn(count, 1, side, side, generator=generator), torch.arange(count) % 3


def bind(device, kind, examples):
    """Return the clipped sums of `examples`, which are a list unless the kind is "tensors"."""
    task = Task(Path("task.py"), SimpleNamespace(**{"collate": default_collate} if kind == "collate" else {}))
    inputs, targets = private_rows(task, examples, device, micro_batch=None)
    model = build_model(device)
    return row_sums.bind_rows(model, cross_entropy, 1.0, None, inputs, targets, with_tally=True, query=CENTRES)


def make_examples(kind, count, side=8):
    dataset = TensorDataset(*draw_images(count, side))
    return dataset if kind == "tensors" else list(dataset)


def count_warm_sum(device, kind, count):
    sum_clipped = bind(device, kind, make_examples(kind, count))
    sum_clipped(None, np.arange(16), NO_CHECKPOINTS)
    with Counter() as counter:
        sum_clipped(None, np.arange(count), NO_CHECKPOINTS)
    return counter


@pytest.mark.parametrize("kind", KINDS)
def test_kernels_do_not_grow_with_the_examples_of_a_pass(cuda, kind):
    few = count_warm_sum(cuda.name, kind, 32)
    many = count_warm_sum(cuda.name, kind, 640)
    assert many.kernels == few.kernels
    assert many.reads == 1


def sum_flat(device, kind, examples, slots):
    total = bind(device, kind, examples)(None, slots, NO_CHECKPOINTS)
    return torch.cat([part.flatten().cpu() for part in total.tensors.values()]), total.non_finite


@pytest.mark.parametrize("waiting_bytes", [1, 2**30])
@pytest.mark.parametrize("kind", KINDS[1:])
def test_mixed_rows_give_the_sum_of_the_cpu(cuda, kind, waiting_bytes, monkeypatch):
    monkeypatch.setattr(micro_batch, "_MAX_GPU_SLOTS", 128)
    monkeypatch.setattr(lazy_rows, "_MAX_GPU_WAITING_BYTES", waiting_bytes)
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", False)
    examples = make_examples(kind, 100) + make_examples(kind, 60, side=10)
    examples[3][0].fill_(torch.nan)
    examples[7] = (examples[7][0].to(cuda.name), examples[7][1])
    slots = np.random.default_rng(0).permutation(176)
    slots[slots >= len(examples)] = PADDING_SLOT
    total, non_finite = sum_flat(cuda.name, kind, examples, slots)
    expected, _ = sum_flat("cpu", kind, examples, slots)
    assert non_finite == 1
    assert (total - expected).abs().max() < 1e-4


def test_a_pass_follows_the_memory(cuda, monkeypatch):
    sizes = []
    for memory in (2**24, 2**25, 2**10, 2**40):
        monkeypatch.setattr(micro_batch, "count_gpu_memory", lambda _, memory=memory: memory)
        sizes.append(bind(cuda.name, "tensors", make_examples("tensors", 1)).measure_spans()[0])
    assert sizes[1:] == [2 * sizes[0], 16, 8192]


@pytest.mark.parametrize("accumulated", [None, 2])
def test_training_reads_its_losses_once(gpu, accumulated):
    def train(device):
        task = Task(Path("task.py"), SimpleNamespace())
        settings = TrainSettings(learning_rate=0.01, batch_size=4, optimizer="adamw", micro_batch=accumulated)
        return fit(task, build_model(device), TensorDataset(*draw_images(16)), settings, 0, 2, device).losses

    with Counter() as counter:
        losses = train(gpu.name)
    assert counter.reads <= 1
    assert losses == pytest.approx(train("cpu"), rel=0.01)
