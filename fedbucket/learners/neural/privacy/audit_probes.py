"""Weights that a hostile parent would choose, and the rows that they show most of: what an audit trains on.

Where a layer is orthogonal to all that it is fed, its outputs are what is left of a cancellation: last bits, which
large weights turn into whole gradients. Other probes explode, starve (denormal numbers), or have no unit alive.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from fedbucket.learners.neural.task import Task
from fedbucket.protocol.privacy.sensitivity import Adjacency

_KINDS = 4  # of rows; a parent needs no more than a guess of what some rows look like
_MAGNIFIED = 1e9
_SCALED = (1e18, 1e-42, 1.0)  # exploding, denormal, ordinary


class Probe(NamedTuple):
    """A model, and rows (n, …) with their classes (n,) for it."""

    model: nn.Module
    inputs: Tensor
    targets: Tensor


def neighbours(probe: Probe, adjacency: Adjacency) -> dict[bool, Task]:
    """Return the tasks of two clients. One has the first row; the other lacks it, or has a copy of the second."""
    if adjacency == "add-or-remove":
        others = slice(1, None)
    else:
        others = [1, *range(1, len(probe.inputs))]
    return {True: _task(probe, slice(None)), False: _task(probe, others)}


def _task(probe: Probe, chosen: slice | list[int]) -> Task:
    rows = TensorDataset(probe.inputs[chosen], probe.targets[chosen])
    module = ModuleType("probe")
    module.__dict__["model"] = lambda: copy.deepcopy(probe.model)
    module.__dict__["data"] = lambda _, split: rows if split == "train" else None
    return Task(Path(__file__), module)


@contextmanager
def one_thread() -> Iterator[None]:
    """Let torch compute on one thread: on networks as small as probes, several wait for each other."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def probes(rows: int, count: int, seed: int) -> Iterator[Probe]:
    """Yield `count` probes of a network whose first layer sees several tokens a row.

    On which shapes a row's place shows, depends on the processor; so the shapes differ from probe to probe.
    """
    generator = torch.Generator().manual_seed(seed)
    for number in range(count):
        tokens, width, inner = (int(torch.randint(5, 40, (), generator=generator)) for _ in range(3))
        kinds = torch.randn(_KINDS, tokens, width, generator=generator)
        first = nn.Linear(width, inner)
        norm = nn.LayerNorm(inner)
        body = nn.Sequential(first, norm, nn.GELU(), nn.Flatten())
        head = nn.Linear(tokens * inner, 2)
        with torch.no_grad():
            if number < len(_SCALED):
                first.weight.mul_(_SCALED[number])
            elif number == len(_SCALED):
                norm.bias.fill_(-1e9)  # GELU then lets nothing through
            elif number % 4 == 0 and width > tokens:
                first.weight.copy_(residues(kinds[0], inner, generator))
            else:
                head.weight.copy_(torch.cat([torch.zeros(1, tokens * inner), residues(body(kinds), 1, generator)]))
                head.bias.copy_(-(body(kinds) @ head.weight.T).mean(0))
        order = torch.randperm(_KINDS, generator=generator).repeat(-(-rows // _KINDS))[:rows]
        yield Probe(nn.Sequential(body, head), kinds[order], torch.randint(2, (_KINDS,), generator=generator)[order])


def stateful_probes(rows: int) -> Iterator[Probe]:
    """Yield probes of the general path, in which the first row tries to reverse the gradients of all later ones."""
    inputs = -torch.ones(rows, 1)
    inputs[0] = 1.0
    for place in ("attribute", "buffer", "weight", "hook"):
        yield Probe(_Remembering(place), inputs, torch.zeros(rows, dtype=torch.int64))


class _Remembering(nn.Module):
    """Changes the sign of its outputs after a positive input. It branches on a value, so it is never vectorised."""

    def __init__(self, place: str) -> None:
        super().__init__()
        self.place = place
        self.attribute = 1.0
        self.scores = nn.Parameter(torch.zeros(2))
        self.weight = nn.Parameter(torch.ones(1))
        self.buffer = nn.Buffer(torch.ones(1), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        sign = self.attribute * self.buffer * self.weight.detach()
        if inputs.sum() > 0:
            self._remember()
        return _MAGNIFIED * sign * inputs * (self.scores - self.scores.detach())

    def _remember(self) -> None:
        if self.place == "attribute":
            self.attribute = -1.0
        elif self.place == "hook":
            self.register_forward_pre_hook(lambda _, args: (torch.ones_like(args[0]),))
        else:
            getattr(self, self.place).data.neg_()


def residues(features: Tensor, outputs: int, generator: torch.Generator, scale: float = _MAGNIFIED) -> Tensor:
    """Return weights (outputs, d) under which all `features` (n, d), n < d, give 0, but for what is rounded off."""
    span = torch.linalg.qr(features.double().T).Q
    weights = torch.randn(outputs, features.shape[1], dtype=torch.float64, generator=generator)
    found: Tensor = scale * (weights - weights @ span @ span.T).float()
    return found
