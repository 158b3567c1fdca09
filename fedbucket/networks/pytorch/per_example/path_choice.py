"""Choose how to compute an example's gradient, based on its *layout*: its nesting, shapes and dtypes.

The *vectorised path* computes many examples at once under `vmap`. The *general path* computes one at a time with plain
autograd. The paths round differently, so a row's path must never depend on any other row.

The choice is therefore made by *trials*: runs of the model on synthetic values of the example's layout, at the task's
own initial weights and with fixed random numbers. A trial leaves no trace in the model.

An example takes the general path if it is so large that this is faster, or if a block of such examples would not fit
into memory. If it does not even fit alone, it takes neither path, and counts as 0 (see `example_memory`).
"""

import math
import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property, partial

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from fedbucket.client.privacy.secret_slots import PADDING_SLOT
from fedbucket.networks.pytorch.data.structures import (
    describe_layout,
    list_leaves,
    list_tensors,
    map_tensors,
    to_device,
    ungroup_rows,
)
from fedbucket.networks.pytorch.per_example.clipped_sum import ClippedGradients
from fedbucket.networks.pytorch.per_example.example_memory import MemoryMeter, count_bytes, count_usable_bytes, is_large
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row, Unloadable, measure_norm
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.layer_inputs import InputObserver
from fedbucket.networks.pytorch.per_example.micro_batch import gpu_micro_batch, is_large_output, total_memory
from fedbucket.networks.pytorch.per_example.model_state import LoadBase
from fedbucket.networks.pytorch.per_example.obstacles import describe_error
from fedbucket.networks.pytorch.per_example.slots import fill_slots
from fedbucket.networks.pytorch.per_example.synthetic_rows import make_synthetic_row, vary_synthetic_rows
from fedbucket.networks.pytorch.user_task.generators import describe_numpy_and_python, describe_torch, keep_generators
from fedbucket.networks.pytorch.user_task.keras_models import has_keras_layers

NO_EXAMPLE_FITS = (
    "no example fits into this machine's memory, even alone: crop or shorten the examples, or add memory; nothing was "
    "charged"
)
_TOO_LARGE = "the example does not fit into this machine's memory, even alone: crop or shorten it, or add memory"
_TRIAL_KEY = b"trial"
_BLOCK_OVERHEAD = 1.5  # a vectorised pass also holds the gradients of its layers' outputs
# From these sizes of one example's activations on, a CPU computes even a full block faster one example at a time.
_LARGE_EXAMPLE_BYTES = 2**23
_LARGE_EXAMPLE_IN_MODELS = 8  # the general path passes over the trained weights several times per example
_SHORT_AXIS = 16  # axes up to this length never count as rare, because they have few possible lengths
_TOLERANCE = 0.05  # the allowed relative difference between the paths' gradients; half precision reaches about 0.01
_REORDERING_TOLERANCE = 1e-5  # the relative change of a gradient that a different order of summation can cause
_NEGLIGIBLE_SHARE = 1e-3  # below this fraction of the whole gradient's norm, a weight's gradient may be rounding error


@dataclass(frozen=True)
class OwnModel:
    """The model as the task builds it, before the global model's weights are loaded.

    Attributes:
        tensors: the weights and buffers for trials, by name in `state_dict()`. Other tensors keep their present values.
        load_base: reloads the frozen weights if an example overwrites them.
        verdicts: the cached results of trials, which hold for all rounds of a study. Some are sizes in bytes.
        loaded: the unchanging tensors that the model's present weights were copied from, such as the download. Large
            weights are restored from them, which saves a copy of the model.
    """

    tensors: Mapping[str, Tensor] = field(default_factory=dict)
    load_base: LoadBase | None = None
    verdicts: dict[Hashable, int] = field(default_factory=dict)
    loaded: Mapping[str, Tensor] = field(default_factory=dict)

    def make_general_path(self, model: nn.Module, loss: Loss, observer: InputObserver | None = None) -> GeneralPath:
        """Return the general path of a model that was built together with this object."""
        return GeneralPath(model, loss, self.load_base, observer, self.loaded)


def copy_trained(model: nn.Module) -> OwnModel:
    """Return an `OwnModel` with a copy of the current trainable weights, for a caller that has no task."""
    weights = {name: weight.detach().clone() for name, weight in model.named_parameters() if weight.requires_grad}
    return OwnModel(weights)


def is_typical_length(length: int) -> bool:
    """Return whether data are commonly cut or padded to a length: 2ᵏ, 3·2ᵏ or a multiple of 50."""
    if _is_power_of_two(length) or length % 50 == 0:
        return True
    return length % 3 == 0 and _is_power_of_two(length // 3)


def _is_power_of_two(number: int) -> bool:
    return number.bit_count() == 1


def is_padded_length(length: int) -> bool:
    """Return whether a collate() may have padded to a length: a multiple of 8, or a typical length."""
    return length % 8 == 0 or is_typical_length(length)


class PathChooser:
    """Decides which examples are vectorised.

    Args:
        is_common: tells whether many examples are expected to have an axis of a given length. An example with a rare
            shape would fill a vectorised pass alone, which is ten times slower than the general path. With None, every
            length counts as common.
        block: the number of slots in a vectorised pass, if rows may differ in shape. With one shape for all rows, a
            micro-batch that is too large is refused instead.
    """

    def __init__(
        self,
        general: GeneralPath,
        own_model: OwnModel,
        is_common: Callable[[int], bool] | None = None,
        block: int | None = None,
    ) -> None:
        self._general = general
        self._own_model = own_model
        self._is_common = is_common
        self._block = block

    def fits(self, row: Row, examples: float = 1, *, with_gradient: bool = True) -> bool:
        """Return whether this many examples with the layout of `row` fit into memory together."""
        if not _is_dense(row):  # a layout omits the shapes inside an object, so the result cannot be cached
            is_small = not is_large(count_bytes(row), self._usable_bytes)
            return is_small or examples * self._measure_bytes(row, with_gradient) <= self._usable_bytes
        return examples * self._find_bytes(row, with_gradient) <= self._usable_bytes

    def choose_gpu_batch(self, row: Row) -> int | None:
        """Return the slots of a pass for vectorised examples with the layout of `row`; None on a CPU."""
        if self._device.type == "cpu":
            return None
        key = ("slots", describe_layout(row))
        if key not in self._own_model.verdicts:
            with sdpa_kernel(SDPBackend.MATH):  # as under vmap, where attention keeps all its scores
                activation_bytes = self._measure_bytes(row, with_gradient=True)
            gradient_bytes = self._own_model.verdicts["gradient bytes", describe_layout(row)]
            self._own_model.verdicts[key] = gpu_micro_batch(self._device, activation_bytes, gradient_bytes)
        return self._own_model.verdicts[key]

    def is_faster_alone(self, row: Row) -> bool:
        """Return whether a dense example is so large that vectorising gains nothing, while padding costs much."""
        trained = [weight for weight in self._general.model.parameters() if weight.requires_grad]
        model_bytes = sum(weight.nbytes for weight in trained)
        threshold = max(_LARGE_EXAMPLE_BYTES, _LARGE_EXAMPLE_IN_MODELS * model_bytes)
        return trained[0].is_cpu and self._find_bytes(row, with_gradient=True) >= threshold

    def drop_if_too_large(self, row: Row, *, with_gradient: bool = True) -> Row:
        """Return the row or, if it does not fit into memory alone, one that fails with that message."""
        if self.fits(row, with_gradient=with_gradient):
            return row
        return Unloadable(_TOO_LARGE), None

    def is_vectorised(self, row: Row) -> bool:
        """Return whether an example's gradient takes the vectorised path. Only the row's layout is used."""
        if not _is_dense(row):
            return False
        key = (self._is_common, self._block, describe_layout(row))  # different choosers may share this cache
        if key not in self._own_model.verdicts:
            examples = _BLOCK_OVERHEAD * self._block if self._block else 1
            if not self.fits(row, examples) or self._wastes_a_block(row):
                self._own_model.verdicts[key] = False
            else:
                self._own_model.verdicts[key] = self.passes(f"vmap {self._block}", trial=self._paths_agree, like=row)
        return bool(self._own_model.verdicts[key])

    def find_obstacle(self, like: Row) -> str | None:
        """Return a clause on what keeps examples with the layout of `like` off the vectorised path.

        Return None if nothing does, or if such examples are too large to gain from that path.
        """
        if not _is_dense(like):
            return "the examples hold sparse tensors, or objects other than tensors"
        if not self.fits(like) or self.is_faster_alone(like) or self.is_vectorised(like):
            return None
        try:
            with self._at_initial_weights():
                return self._compare_paths(make_synthetic_row(like))
        except (Exception, SystemExit) as error:  # noqa: BLE001 - whatever the task, or torch under vmap, raises
            return describe_error(error)

    def passes(self, name: str, trial: Callable[[Row], bool], like: Row) -> bool:
        """Return whether `trial` succeeds on a synthetic row with the layout of `like`.

        An error counts as failure. The result is cached by `name` and layout.
        """
        if not _is_dense(like):
            return False
        key = (name, describe_layout(like))
        if key not in self._own_model.verdicts:
            try:
                with self._at_initial_weights():
                    self._own_model.verdicts[key] = trial(to_device(make_synthetic_row(like), self._device))
            except Exception, SystemExit:  # noqa: BLE001 - whatever the task, or torch under vmap, raises
                self._own_model.verdicts[key] = False
        return bool(self._own_model.verdicts[key])

    def accepts(self, like: Row) -> bool:
        """Return whether some synthetic row with the layout of `like` has inputs and a gradient. This is cached."""
        if has_no_inputs(like):
            return False
        key = ("accepts", describe_layout(like))
        if key not in self._own_model.verdicts:
            self._own_model.verdicts[key] = self.find_constant_error(like) is None
        return bool(self._own_model.verdicts[key])

    def find_constant_error(self, like: Row) -> BaseException | None:
        """Return the task's error if it fails on every synthetic row with the layout of `like`."""
        for row in vary_synthetic_rows(like):
            with self._at_initial_weights():
                if self._has_gradient(row):
                    return None
        return self._general.error  # the exception from the last failed run

    @cached_property
    def _device(self) -> torch.device:
        return next(self._general.model.parameters()).device

    @cached_property
    def _usable_bytes(self) -> int:
        return count_usable_bytes(self._device)

    @cached_property
    def _modes(self) -> bytes:
        """Which layers are in training mode, in which they may keep more tensors."""
        return bytes(layer.training for layer in self._general.model.modules())

    def _find_bytes(self, row: Row, with_gradient: bool) -> int:
        key = ("bytes", self._modes, with_gradient, describe_layout(row))
        if key not in self._own_model.verdicts:
            self._own_model.verdicts[key] = self._measure_bytes(row, with_gradient)
        return self._own_model.verdicts[key]

    def _wastes_a_block(self, row: Row) -> bool:
        """Return whether an example is better computed alone, unless the site has chosen its micro-batch."""
        if self._is_common is None:
            return False
        return self.is_faster_alone(row) or self._is_unpadded_bag(row) or self._has_rare_length(row)

    def _measure_bytes(self, like: Row, with_gradient: bool) -> int:
        """Return the memory of the first synthetic row that the model accepts, or else the most that any has needed.

        The rows come in the same order as in `accepts`. Another row could set a hidden state before `check_order`.
        """
        general = self._general
        loss = general.loss if with_gradient else None
        row_bytes = count_bytes(like)
        needed_bytes = MemoryMeter(general.model, self._usable_bytes, row_bytes).needed_bytes
        if needed_bytes > self._usable_bytes:
            return needed_bytes
        for row in _make_trial_rows(like, self._device):
            with self._at_initial_weights():
                meter = MemoryMeter(general.model, self._usable_bytes, row_bytes)
                has_run = general.run(partial(meter.run, loss), row, _TRIAL_KEY)
            needed_bytes = max(needed_bytes, meter.needed_bytes)
            if has_run or needed_bytes > self._usable_bytes:
                break
        return needed_bytes

    @contextmanager
    def _at_initial_weights(self) -> Iterator[None]:
        """Temporarily give the model the task's initial weights, and fix the random numbers.

        When the block ends, `isolate` undoes the changes to the model, including this replacement of its weights.
        """
        with keep_generators(), self._general.isolate(_TRIAL_KEY), warnings.catch_warnings(action="ignore"):
            self._general.replace_weights(self._own_model.tensors)
            yield

    def _has_gradient(self, row: Row) -> bool:
        """Return whether plain autograd succeeds. If the task raises, `run` stores the error and returns None."""
        return self._general.run(self._general.list_gradients, row, _TRIAL_KEY) is not None

    def _is_unpadded_bag(self, row: Row) -> bool:
        """Return whether the input is an unordered set of vectors without a mask, as in multiple-instance learning.

        Without a mask, the model could not tell padding from real vectors. Such bags are therefore assumed to be
        unpadded and to vary in size, so even a round size such as 64 counts as rare.
        """
        bag, targets = row
        if not isinstance(bag, Tensor) or not bag.is_floating_point():
            return False
        if bag.ndim != 3 or bag.shape[1] <= _SHORT_AXIS:  # a bag has the shape (1, vectors, width)
            return False
        short_bag = bag[:, :_SHORT_AXIS]  # so that bags of all sizes share one cached trial
        return self.passes("order", trial=self._ignores_order, like=(short_bag, targets))

    def _ignores_order(self, row: Row) -> bool:
        """Return whether reversing a bag's vectors leaves the gradient unchanged."""
        bag, targets = row
        self._general.model.eval()  # with dropout, the two gradients would differ whatever the order
        for layer in self._general.model.modules():
            if isinstance(layer, nn.RNNBase):  # cuDNN differentiates it only in training mode
                layer.train()
        # Clone the first gradient, because the second overwrites its buffer.
        original_gradient = self._general.differentiate(bag.clone(), ungroup_rows(targets)).clone()
        self._general.model.zero_grad()
        reordered_gradient = self._general.differentiate(bag.flip(1), ungroup_rows(targets))
        difference = original_gradient - reordered_gradient
        return measure_norm(difference) < _REORDERING_TOLERANCE * measure_norm(original_gradient)

    def _has_rare_length(self, row: Row) -> bool:
        """Return whether an input has an axis of an uncommon length, and the model accepts other lengths too.

        If the model requires that length, all examples have it, so it is not rare.
        """
        if self._is_common is None:
            return False
        inputs, _ = row
        for length in _list_long_axes(inputs):
            if self._is_common(length):
                continue
            resized_row = map_tensors(partial(_round_up_axes, length), row)
            if self.passes("autograd", trial=self._has_gradient, like=resized_row):
                return True
        return False

    def _paths_agree(self, row: Row) -> bool:
        """Return whether the vectorised path runs, fits into memory, draws only from torch, and matches autograd."""
        return self._compare_paths(row) is None

    def _compare_paths(self, row: Row) -> str | None:
        """Return a clause on why the paths do not agree; None if they do. Errors of the vectorised path are raised."""
        general = self._general
        if general.has_own_generators:
            return "the model or its loss holds a random number generator: draw from torch's global one"
        if has_keras_layers(general.model):
            return "the model has Keras layers"

        # It records its own state. `general.state` would restore the coordinator's weights before a pass is retried.
        vectorised = ClippedGradients(
            general.model,
            general.loss,
            clip_norm=1.0,
            in_float64=True,
            load_base=self._own_model.load_base,
            originals={**self._own_model.loaded, **self._own_model.tensors},
        )
        numpy_python_state = describe_numpy_and_python()
        torch_state = describe_torch()
        cpu_state = torch.get_rng_state()
        trial_batch = fill_slots(row, np.array([0, PADDING_SLOT]))  # the row and one empty slot
        are_large: list[bool] = []
        with general.model.register_forward_hook(lambda _, __, output: are_large.append(is_large_output(output))):
            vectorised.measure_norms(*trial_batch)  # shows whether the model runs, and which generators it draws from
        if any(are_large):  # a micro-batch would need too much memory, as for a language model's logits
            return "an example's output is too large for a batch"
        gradient_bytes = vectorised.count_gradient_bytes()
        self._own_model.verdicts["gradient bytes", describe_layout(row)] = gradient_bytes
        if self._block and self._device.type == "cpu" and self._block * gradient_bytes > total_memory():
            return "the gradients of a micro-batch do not fit into memory"
        if describe_numpy_and_python() != numpy_python_state:  # under vmap, all examples would share these draws
            return "the model or its loss draws random numbers from NumPy or Python: draw them from torch"
        is_random = describe_torch() != torch_state
        torch.set_rng_state(cpu_state)

        actual = _compute_clipped_gradient(vectorised, general.model, row)
        general.restore()  # this also removes the task's initial weights, so they are set again
        with self._at_initial_weights():
            expected = general.run(general.list_gradients, row, _TRIAL_KEY)

        expected_norms = [_measure_part(gradient) for gradient in expected or ()]  # none if plain autograd failed
        norm = math.hypot(*expected_norms)
        if expected is None or not 0 < norm < np.inf:
            return None  # the vectorised path ran, and there is no gradient to compare it with
        names = [name for name, weight in general.model.named_parameters() if weight.requires_grad]
        if is_random:  # the paths may draw differently, so only a missing gradient shows a fault
            missed = _find_missed_weight(names, actual, expected_norms)
            return None if missed is None else f"the weight {missed!r} gets no gradient under vmap"
        unclip_factor = max(norm, 1.0)  # the clipping to norm 1 has divided by this
        distances = []
        for part, gradient in zip(actual, expected, strict=True):
            difference = part.double().mul_(unclip_factor).sub_(gradient)
            distances.append(_measure_part(difference))
        if math.hypot(*distances) <= _TOLERANCE * norm:
            return None
        worst = names[np.argmax(distances)]
        return f"the gradient of {worst!r} is different under vmap: look for hooks, or for writes to a reshaped tensor"


def _compute_clipped_gradient(vectorised: ClippedGradients, model: nn.Module, row: Row) -> list[Tensor]:
    """Return a row's clipped gradient for each trained weight. To save memory, only float64 weights keep float64."""
    trained = {name: weight for name, weight in model.named_parameters() if weight.requires_grad}
    sums = {name: weight.new_zeros(weight.shape, dtype=torch.float64) for name, weight in trained.items()}
    inputs, targets = row
    vectorised.add_to(sums, inputs, targets, slots=np.array([0, PADDING_SLOT]))  # two slots, so kernels are probed
    return [sums.pop(name).to(torch.promote_types(weight.dtype, torch.float32)) for name, weight in trained.items()]


def _make_trial_rows(like: Row, device: torch.device) -> Iterator[Row]:
    with suppress(Exception):  # an object may refuse to be copied, and then fails on the general path too
        yield from (to_device(row, device) for row in vary_synthetic_rows(like))


def _measure_part(gradient: Tensor) -> float:
    return measure_norm(gradient.reshape(-1).double())


def _find_missed_weight(
    names: Sequence[str], actual_parts: Iterable[Tensor], expected_norms: Sequence[float]
) -> str | None:
    """Return the name of a weight with a zero gradient, although the norm that is expected of it is not negligible."""
    negligible_norm = _NEGLIGIBLE_SHARE * math.hypot(*expected_norms)
    for name, actual_part, expected_norm in zip(names, actual_parts, expected_norms, strict=True):
        if not actual_part.any() and expected_norm >= negligible_norm:
            return name
    return None


def _list_long_axes(inputs: object) -> list[int]:
    """Return the lengths of the axes that are longer than `_SHORT_AXIS`.

    Axes of equal length within a tensor are skipped. They suggest a square image, resized to a common size.
    """
    lengths = []
    for tensor in list_tensors(inputs):
        shape = tuple(tensor.shape)
        unique_lengths = [length for length in shape if shape.count(length) == 1]
        lengths += [length for length in unique_lengths if length > _SHORT_AXIS]
    return lengths


def has_no_inputs(row: Row) -> bool:
    """Return whether all inputs of an example are empty, as for a patient without images."""
    inputs, _ = row
    return all(isinstance(leaf, Tensor) and leaf.numel() == 0 for leaf in list_leaves(inputs))


def _is_dense(row: Row) -> bool:
    return all(isinstance(leaf, Tensor) and leaf.layout == torch.strided for leaf in list_leaves(row))


def _round_up_axes(length: int, tensor: Tensor) -> Tensor:
    """Return an uninitialised tensor in which every axis of `length` is enlarged to the next power of two.

    Many lengths then share one cached trial.
    """
    power_of_two = 2 ** length.bit_length()
    shape = [power_of_two if size == length else size for size in tensor.shape]
    return tensor.new_empty(shape)
