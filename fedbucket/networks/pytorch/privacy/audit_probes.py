"""Test cases (*probes*) for privacy audits: rows, and a model with the weights that a hostile coordinator would choose.

If a layer's weights are orthogonal to all its inputs, its outputs are pure rounding error. Large weights magnify that
error into full-size gradients, so an audit notices if one row affects the rounding of other rows. Other probes
overflow, underflow to denormal numbers, or have no active neuron.
"""

import copy
import math
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from fedbucket.networks.pytorch.standardize import Standardize
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.centres import SMALLEST_RADIUS, CentredLayer, Centres
from fedbucket.protocol.clipping import Clipping
from fedbucket.protocol.level import Level, OutputLevel
from fedbucket.protocol.privacy.sensitivity import Adjacency
from fedbucket.protocol.scales import Column, ScaleSearch

_DISTINCT_ROWS = 4  # a probe repeats this many rows, which the hostile parent is assumed to have guessed
_FIRST_LAYER_PERIOD = 4  # every fourth probe may make the first layer orthogonal to its inputs, instead of the head
_MAGNIFICATION = 1e9
_WEIGHT_SCALES = (1e18, 1e-42, 1.0)  # exploding, denormal, ordinary


class Probe(NamedTuple):
    """A model with its inputs, shape (n, …), and their classes, shape (n,), or a regression's targets."""

    model: nn.Module
    inputs: Tensor
    targets: Tensor


def make_neighbouring_tasks(probe: Probe, adjacency: Adjacency) -> dict[bool, Task]:
    """Return two tasks with neighbouring data sets, keyed by whether the data contain the probe's first row.

    In the task for False, that row is removed or is replaced by a copy of the second row, depending on `adjacency`.
    """
    other_rows: slice | list[int]
    if adjacency == "add-or-remove":
        other_rows = slice(1, None)
    else:
        other_rows = [1, *range(1, len(probe.inputs))]  # row 1 takes the place of row 0
    return {True: _build_task(probe, slice(None)), False: _build_task(probe, other_rows)}


def _build_task(probe: Probe, selection: slice | list[int]) -> Task:
    rows = TensorDataset(probe.inputs[selection], probe.targets[selection])
    module = ModuleType("probe")  # stands in for a task file, which defines model() and data(source, split)
    module.__dict__["model"] = lambda: copy.deepcopy(probe.model)
    module.__dict__["data"] = lambda _, split: rows if split == "train" else None
    if probe.targets.is_floating_point():
        module.__dict__["loss"] = nn.functional.mse_loss
    return Task(Path(__file__), module)


@contextmanager
def one_thread() -> Iterator[None]:
    """Limit torch to one thread. On networks as small as the probes, more threads only wait for each other."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def make_probes(rows: int, count: int, seed: int) -> Iterator[Probe]:
    """Yield `count` probes of a network whose first layer sees several tokens per row.

    A row's position affects its rounding only for some shapes, which vary by processor. So each probe draws new shapes.
    """
    generator = torch.Generator().manual_seed(seed)
    for number in range(count):
        tokens = _draw_size(generator)
        width = _draw_size(generator)
        hidden = _draw_size(generator)
        distinct_rows = torch.randn(_DISTINCT_ROWS, tokens, width, generator=generator)
        first_layer = nn.Linear(width, hidden)
        norm = nn.LayerNorm(hidden)
        body = nn.Sequential(first_layer, norm, nn.GELU(), nn.Flatten())
        head = nn.Linear(tokens * hidden, 2)

        # The first probes scale the weights, and the next has no active neuron. All later probes make one layer's
        # weights orthogonal to its inputs. Every fourth probe uses the first layer for that, which is possible only if
        # a row has fewer tokens than the layer has inputs. The others use the head.
        with torch.no_grad():
            if number < len(_WEIGHT_SCALES):
                first_layer.weight.mul_(_WEIGHT_SCALES[number])
            elif number == len(_WEIGHT_SCALES):
                norm.bias.fill_(-1e9)  # GELU then lets nothing through
            elif number % _FIRST_LAYER_PERIOD == 0 and width > tokens:
                tokens_of_one_row = distinct_rows[0]
                first_layer.weight.copy_(make_null_space_weights(tokens_of_one_row, hidden, generator))
            else:
                _make_orthogonal(head, body(distinct_rows), generator)

        repeats = math.ceil(rows / _DISTINCT_ROWS)
        order = torch.randperm(_DISTINCT_ROWS, generator=generator).repeat(repeats)[:rows]
        classes = torch.randint(2, (_DISTINCT_ROWS,), generator=generator)
        yield Probe(nn.Sequential(body, head), distinct_rows[order], classes[order])


def with_input_layers(probe: Probe) -> Probe:
    """Return the probe between a `Standardize` layer and a linear one, both of which start as the identity."""
    last_layer = nn.Linear(2, 2)
    nn.init.eye_(last_layer.weight)
    nn.init.zeros_(last_layer.bias)
    return probe._replace(model=nn.Sequential(Standardize(probe.inputs.shape[-1]), probe.model, last_layer))


def list_hostile_queries(probe: Probe) -> Iterator[Clipping]:
    """Yield rounds that ask about the layers' inputs, for a probe from `with_input_layers`."""
    columns = tuple(Column(index=index) for index in range(probe.inputs.shape[-1]))
    yield Clipping(1.0, "scales", ScaleSearch(layer="0", queue=columns, columns_per_round=len(columns), rounds_left=1))

    widths = {name: layer.in_features for name, layer in probe.model.named_modules() if isinstance(layer, nn.Linear)}
    for centre, radius in ((0.0, SMALLEST_RADIUS), (_MAGNIFICATION, 1.0)):
        layers = [CentredLayer(name=name, centre=(centre,) * width, radius=radius) for name, width in widths.items()]
        yield Clipping(1.0, "step", Centres(layers=tuple(layers)))


def list_hostile_levels(probe: Probe) -> Iterator[tuple[Probe, Clipping]]:
    """Yield level rounds, each with the probe as a regression of two outputs."""
    targets = nn.functional.one_hot(probe.targets, num_classes=2).float()
    regression = with_input_layers(probe)._replace(targets=targets)
    for bound in (None, SMALLEST_RADIUS, 1.0):
        yield regression, Clipping(1.0, "level", Level(layer="2", outputs=(OutputLevel(bound=bound),) * 2))


def _draw_size(generator: torch.Generator) -> int:
    return int(torch.randint(low=5, high=40, size=(), generator=generator))


def _make_orthogonal(head: nn.Linear, features: Tensor, generator: torch.Generator) -> None:
    """Set the weights of a two-class head so that only rounding error decides its scores on `features`."""
    first_class = torch.zeros(1, head.in_features)
    second_class = make_null_space_weights(features, outputs=1, generator=generator)
    head.weight.copy_(torch.cat([first_class, second_class]))
    scores = features @ head.weight.T  # shape (n, 2)
    head.bias.copy_(-scores.mean(0))  # centre the rounding errors on 0, the boundary between the classes


def stateful_probes(rows: int) -> Iterator[Probe]:
    """Yield probes in which the first row changes the model's state, to reverse the gradients of all later rows."""
    inputs = -torch.ones(rows, 1)
    inputs[0] = 1.0
    for place in ("attribute", "buffer", "weight", "hook"):
        yield Probe(_StatefulModel(place), inputs, torch.zeros(rows, dtype=torch.int64))


class _StatefulModel(nn.Module):
    """Flips the sign of later gradients after a positive input. It branches on a value, so it is never vectorised.

    Args:
        state_location: where the model stores that it has seen such an input: "attribute", "buffer", "weight" or
            "hook".
    """

    def __init__(self, state_location: str) -> None:
        super().__init__()
        self.state_location = state_location
        self.attribute = 1.0
        self.scores = nn.Parameter(torch.zeros(2))
        self.weight = nn.Parameter(torch.ones(1))
        self.buffer = nn.Buffer(torch.ones(1), persistent=False)

    def forward(self, inputs: Tensor) -> Tensor:
        sign = self.attribute * self.buffer * self.weight.detach()  # `_remember` negates at most one of these
        if inputs.sum() > 0:
            self._remember()
        # `scores - scores.detach()` has the value 0 and the derivative 1, so `sign` affects only the gradient.
        return _MAGNIFICATION * sign * inputs * (self.scores - self.scores.detach())

    def _remember(self) -> None:
        if self.state_location == "attribute":
            self.attribute = -1.0
        elif self.state_location == "hook":  # all later inputs are −1, so replacing them by 1 flips the sign too
            self.register_forward_pre_hook(lambda _, args: (torch.ones_like(args[0]),))
        else:
            getattr(self, self.state_location).data.neg_()


def make_null_space_weights(
    features: Tensor, outputs: int, generator: torch.Generator, scale: float = _MAGNIFICATION
) -> Tensor:
    """Return weights (outputs, d) that map all `features` (n, d), n < d, to 0, except for rounding error."""
    basis = torch.linalg.qr(features.double().T).Q  # an orthonormal basis of the space that the features span
    weights = torch.randn(outputs, features.shape[1], dtype=torch.float64, generator=generator)
    projection = weights @ basis @ basis.T
    orthogonal: Tensor = scale * (weights - projection).float()
    return orthogonal
