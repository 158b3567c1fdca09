"""The general path: clipped gradients by plain autograd, one example at a time.

Every example starts from the same model state, runs on a copy of its tensors, and gets its own random numbers. So an
example's contribution depends on no other example. Its norm is at most the clip norm, and it is 0 if anything goes
wrong. The proof is in docs/specification/privacy-proofs.md.
"""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, nn

from fedbucket.client.privacy.bounded_step import INPUTS, TALLY, TALLY_SIZE, tally_norms
from fedbucket.networks.pytorch.data.object_graph import replace_tensors
from fedbucket.networks.pytorch.data.structures import call_model, ungroup_rows
from fedbucket.networks.pytorch.per_example.gradients import Gradient
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.layer_inputs import InputObserver
from fedbucket.networks.pytorch.per_example.model_state import LoadBase, ModelState
from fedbucket.networks.pytorch.per_example.non_raising import ValueCheck
from fedbucket.networks.pytorch.per_example.slots import pin_threads
from fedbucket.networks.pytorch.scaling.observation import Recorded
from fedbucket.networks.pytorch.user_task.generators import keep_generators, keep_states, seed_generators
from fedbucket.protocol.errors import TaskError, UnsupportedModel

Row = tuple[Any, Any]
"""The inputs and targets of one example, as `collation.load_row` returns them."""
Result = TypeVar("Result")


@dataclass(frozen=True)
class Unloadable:
    """Takes the place of the inputs of an example that could not be loaded, so that it fails like any other."""

    message: str


def draw_key() -> bytes:
    """Return 32 random bytes from torch's generator, which `training.seed_secretly` has made secret."""
    return bytes(torch.randint(256, (32,)).tolist())


def allocate_sums(
    model: nn.Module, with_tally: bool = False, input_statistics: int = 0
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return a flat float64 vector of zeros for all trained weights, and a view of it in each weight's shape.

    Args:
        with_tally: whether the vector ends with a tally of the norms (`client.privacy.bounded_step`).
        input_statistics: how many statistics of the layers' inputs follow the tally.
    """
    weights = {name: weight for name, weight in model.named_parameters() if weight.requires_grad}
    shapes = {name: weight.shape for name, weight in weights.items()}
    if with_tally:
        shapes[TALLY] = torch.Size([TALLY_SIZE])
    if input_statistics:
        shapes[INPUTS] = torch.Size([input_statistics])
    sizes = [shape.numel() for shape in shapes.values()]
    first_weight = next(iter(weights.values()))
    flat = first_weight.new_zeros(sum(sizes), dtype=torch.float64)
    parts = {}
    for name, part in zip(shapes, torch.split(flat, sizes), strict=True):
        parts[name] = part.view(shapes[name])
    return flat, parts


class GeneralPath:
    """Runs single examples through a model, each in isolation. Create a new instance when the weights change.

    Args:
        load_base: reloads the frozen weights if an example overwrites them.
        observer: centres the gradients of `add_clipped`, and describes the layers' inputs.
        originals: unchanging tensors from which the weights can be restored (see `ModelState`).

    Attributes:
        error: the last error that an example raised. It is private, and only for the site's own log.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        load_base: LoadBase | None = None,
        observer: InputObserver | None = None,
        originals: Mapping[str, Tensor] | None = None,
    ) -> None:
        self.model = model
        self.loss = loss
        self._load_base = load_base
        self._originals = originals
        self._observer = observer or InputObserver()
        self._weights = [weight for weight in model.parameters() if weight.requires_grad]
        self.error: BaseException | None = None

    @cached_property
    def state(self) -> ModelState:
        """The state of the model and the loss from which every example starts."""
        pin_threads()  # otherwise torch's libraries may use fewer threads for some calls
        self.model.zero_grad()
        return ModelState(self.model, self._load_base, self.loss, self._originals)

    @cached_property
    def _gradient_buffer(self) -> tuple[Tensor, dict[str, Tensor]]:
        return allocate_sums(self.model)

    @property
    def has_own_generators(self) -> bool:
        """Whether the model or the loss holds a random number generator."""
        return bool(self.state.generators)

    @contextmanager
    def isolate(self, key: bytes | None = None) -> Iterator[None]:
        """Restore the model's state after the block. With a key, all generators are first seeded from it."""
        state = self.state
        with keep_states(state.generators):  # the data set may share one, and a trial's key is public
            if key is not None:
                seed_generators(key, state.generators)
            with state.isolate():
                yield

    def restore(self) -> None:
        """Restore the model's state now, before `isolate` ends."""
        self.state.restore()

    def replace_weights(self, weights: Mapping[str, Tensor]) -> None:
        """Give the model copies of these weights and buffers. Call this within `run` or `isolate`, which undo it."""
        trained_ids = {id(weight) for weight in self._weights}
        for name, tensor in self.model.state_dict(keep_vars=True).items():
            if name not in weights:
                continue
            if id(tensor) in trained_ids and _can_overwrite(tensor, weights[name]):
                tensor.data.copy_(weights[name])  # this needs no memory, and `state` has a copy of every trained weight
            else:
                tensor.data = weights[name].to(tensor.device, copy=True)

    def run(self, function: Callable[[Any, Any], Result], row: Row, key: bytes) -> Result | None:
        """Return function(inputs, targets) for one example, and restore the model afterwards.

        If the function raises, None is returned and the exception is kept in `error`. The global generators are seeded
        from `key`, so call this within `keep_generators`.
        """
        with self.isolate(key):
            try:
                # An example that consists of several rows, such as the slices of a scan, becomes a batch of those rows.
                inputs, targets = map(ungroup_rows, row)
                if isinstance(inputs, Unloadable):
                    raise TaskError(inputs.message)
                inputs, targets = replace_tensors(_copy_tensor, (inputs, targets))
                return function(inputs, targets)
            except (Exception, SystemExit) as error:  # noqa: BLE001 - a failed round would reveal the example
                self.error = error
                return None

    def add_clipped(
        self, total: Tensor, rows: Mapping[int, Row], clip_norm: float, key: bytes, tally: Tensor | None = None
    ) -> int:
        """Add the rows' clipped gradients to the flat `total`. Return how many failed or had a non-finite gradient.

        Args:
            rows: the rows by slot, their secret position in the sum.
            clip_norm: the clip norm, already reduced by the margin for rounding.
            key: a secret for this sum only. The key and the slot together seed an example's random numbers.
            tally: the part of `total` that tallies the norms, if it has one.
        """
        norms = []
        with keep_generators():
            for slot, row in rows.items():
                row_key = key + b"/%d" % slot
                gradient, statistics = self.run(self._observe, row, row_key) or (None, [])
                norm = measure_norm(gradient)
                if gradient is not None and math.isfinite(norm):
                    clip_factor = clip_norm / max(norm, clip_norm)
                    total[: len(gradient)].add_(gradient, alpha=clip_factor)
                    norms.append(norm)
                    for part in statistics:
                        part.add_to({INPUTS: total[-self._observer.size :]}, factors=total.new_ones(1))
        if tally is not None:
            tally += tally.new_tensor(tally_norms(np.array(norms), clip_norm))
        return len(rows) - len(norms)

    def _observe(self, inputs: Any, targets: Any) -> tuple[Tensor, list[Gradient]] | None:
        """Return the centred result of `differentiate`, and the inputs' statistics; None if these are not finite."""
        recorded: Recorded = {}
        with self._observer.watch(recorded, has_taps=False):
            gradient = self.differentiate(inputs, targets)
        _, parts = self._gradient_buffer
        for name, centred in self._observer.centre_dense(parts).items():
            parts[name].copy_(centred)
        one_slot = {name: layer_input[None] for name, layer_input in recorded.items()}
        statistics = self._observer.describe(one_slot, slots=1, device=gradient.device)
        if any(part.squared_norms().isnan() for part in statistics):
            return None
        return gradient, statistics

    def differentiate(self, inputs: Any, targets: Any) -> Tensor:
        """Return the flat float64 gradient of all trained weights, in a buffer that the next call overwrites.

        Call this within `run` or `isolate`, which clear the weights' gradients afterwards.
        """
        gradients = self.list_gradients(inputs, targets)
        flat, parts = self._gradient_buffer
        for part, gradient in zip(parts.values(), gradients, strict=True):
            part.copy_(gradient)
        return flat

    def list_gradients(self, inputs: Any, targets: Any) -> list[Tensor]:
        """Return each trained weight's dense gradient in its own dtype. Call this within `run` or `isolate`."""
        with torch.enable_grad():
            with ValueCheck():
                output = call_model(self.model, inputs)
                self._observer.record_targets(output, targets)
                loss = self.loss(output, targets)
                del output  # the backward pass may not need it
            if not loss.requires_grad:
                raise UnsupportedModel("the loss has no gradient in any weight: look for detach(), argmax() or no_grad")
            torch.autograd.backward(loss)  # autograd.grad() fails with reentrant checkpointing
        return [_read_gradient(weight) for weight in self._weights]


def _read_gradient(weight: Tensor) -> Tensor:
    gradient = weight.grad
    if gradient is None:
        return weight.new_zeros(()).expand(weight.shape)
    if gradient.is_sparse or gradient.requires_grad:
        return gradient.detach().to_dense()
    return gradient


def _can_overwrite(tensor: Tensor, values: Tensor) -> bool:
    is_plain = tensor.layout == torch.strided and tensor.is_contiguous()
    return is_plain and tensor.shape == values.shape and tensor.dtype == values.dtype


def measure_norm(gradient: Tensor | None) -> float:
    """Return the L2 norm of a flat gradient; NaN if there is none."""
    if gradient is None:
        return math.nan
    return math.sqrt(gradient.dot(gradient).item())


def _copy_tensor(tensor: Tensor) -> Tensor:
    """Copy a tensor into new, aligned memory.

    Alignment can affect rounding, and a row's address in a data set depends on the rows before it.
    """
    if tensor.layout != torch.strided:
        return tensor.clone()
    return tensor.clone(memory_format=torch.contiguous_format)
