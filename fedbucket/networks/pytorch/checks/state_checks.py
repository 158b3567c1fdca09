"""Preflight checks of the state that a model carries from one example to the next.

Clipping bounds an example's effect only if the example leaves no trace in the gradients of other examples. The checks
use a `GeneralPath`, which runs the model on one example at a time and resets the model's state in between.
"""

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.networks.pytorch.checks.library_code import is_library_code
from fedbucket.networks.pytorch.data.structures import call_model, to_device
from fedbucket.networks.pytorch.devices import disable_tf32
from fedbucket.networks.pytorch.model_weights.tensor_digests import checksum_of
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath, Row
from fedbucket.networks.pytorch.privacy.batch_norm import lacks_statistics
from fedbucket.networks.pytorch.privacy.derived_buffers import list_derived_buffers
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.protocol.visible import escape_invisible

DEPENDS_ON_ORDER = (
    'the gradient of an example depends on the example before it, so unit "example" cannot bound the effect of a '
    "single example. The model or its loss keeps state or a random number generator where fedbucket cannot reset it: "
    "in a global, a class attribute, a closure or compiled code. Remove it, keep it in an attribute of the model, "
    'which is reset for every example, or use privacy.unit = "client"'
)

_SEED_KEY = b"preflight"  # seeds the random number generators, so that every run of a row gets the same draws
_SKETCH_SIZE = 4093  # to save memory, a gradient is cut into chunks of this length, which are added up
_ROUNDING_TOLERANCE = 1e-4  # relative; some kernels add in an order that varies


def depends_on_order(general: GeneralPath, rows: Sequence[Row]) -> bool:
    """Return whether any row's gradient, with the same random numbers, changes when the rows come in reverse order."""
    forwards = sketch_gradients(general, rows, weights={})
    backwards = sketch_gradients(general, rows[::-1], weights={})
    return any(map(sketches_differ, forwards, reversed(backwards), strict=False))


def sketch_gradients(general: GeneralPath, rows: Sequence[Row], weights: Mapping[str, Tensor]) -> list[Tensor | None]:
    """Return a sketch of each row's gradient, with fixed random numbers; None for a row that fails.

    Args:
        weights: tensors by name, which replace the model's own during the computation.
    """
    device = next(general.model.parameters()).device
    is_on_gpu = device.type != "cpu"
    # A user's code may change a gradient later in the backward pass.
    frees_early = not is_on_gpu and is_library_code(general.model)
    weights = to_device(weights, device)  # once for all rows

    def sketch(inputs: Any, targets: Any) -> Tensor:
        general.replace_weights(weights)
        return _sketch(general, inputs, targets, frees_early)

    # A GPU adds in a varying order. TF32 rounds to 10 bits, which would amplify that beyond the tolerance.
    with keep_generators(), warnings.catch_warnings(action="ignore"), disable_tf32() if is_on_gpu else nullcontext():
        return [general.run(sketch, row, _SEED_KEY) for row in rows]


def _sketch(general: GeneralPath, inputs: Any, targets: Any, frees_early: bool) -> Tensor:
    """Return the sum of equal-sized chunks of the joined gradient.

    Args:
        frees_early: whether to add and free each weight's gradient during the backward pass, to save memory.
    """
    trained = [weight for weight in general.model.parameters() if weight.requires_grad]
    sketch = trained[0].new_zeros(_SKETCH_SIZE, dtype=torch.float64)
    offsets = list(accumulate((weight.numel() for weight in trained[:-1]), initial=0))
    with ExitStack() as hooks:
        if frees_early:
            for weight, offset in zip(trained, offsets, strict=True):
                move_gradient = partial(_move_into_sketch, sketch, offset)
                hook = weight.register_post_accumulate_grad_hook(move_gradient)  # type: ignore[no-untyped-call]
                hooks.enter_context(hook)
        gradients = general.list_gradients(inputs, targets)
    if not sketch.is_cpu:  # a GPU would wait for each weight's many small kernels
        return _sum_finite_chunks(torch.cat([gradient.reshape(-1) for gradient in gradients])).double()
    del gradients
    for weight, offset in zip(trained, offsets, strict=True):
        _move_into_sketch(sketch, offset, weight)
    return sketch


def _move_into_sketch(sketch: Tensor, offset: int, weight: Tensor) -> None:
    """Add the chunks of a weight's gradient to `sketch`, and free the gradient."""
    if weight.grad is None:
        return
    values = weight.grad.detach().to_dense().reshape(-1)
    weight.grad = None
    sketch += _sum_finite_chunks(values).roll(offset)


def _sum_finite_chunks(values: Tensor) -> Tensor:
    """Return `_sum_chunks`, to which NaN and infinity add 0."""
    chunk_sum = _sum_chunks(values)
    if chunk_sum.isfinite().all():
        return chunk_sum
    return _sum_chunks(values.double().nan_to_num(nan=0, posinf=0, neginf=0))


def _sum_chunks(values: Tensor) -> Tensor:
    """Return the sum of a flat tensor's chunks, in at least float32. The last chunk may be short."""
    remainder = len(values) % _SKETCH_SIZE
    remainder_start = len(values) - remainder
    chunks = values[:remainder_start].reshape(-1, _SKETCH_SIZE)
    total = chunks.sum(dim=0, dtype=torch.promote_types(values.dtype, torch.float32))
    total[:remainder] += values[remainder_start:]
    return total


def find_changed_buffers(general: GeneralPath, rows: Iterable[Row]) -> set[str]:
    """Return the names of the buffers that a forward pass on any of the rows changes.

    Buffers that are recomputed from the weights are ignored.
    """
    before = checksum_buffers(general.model)
    changed = set()

    def compare(inputs: Any, _: Any) -> None:
        call_model(general.model, inputs)
        changed.update(compare_buffers(general.model, before))

    with keep_generators(), warnings.catch_warnings(action="ignore"):
        for row in rows:
            general.run(compare, row, _SEED_KEY)
    return changed


def checksum_buffers(module: Module) -> dict[str, object]:
    """Return a checksum of each dense buffer that is not recomputed from the weights."""
    derived = list_derived_buffers(module)
    dense = ((name, buffer) for name, buffer in module.named_buffers() if buffer.layout == torch.strided)
    return {name: checksum_of(buffer) for name, buffer in dense if name not in derived}


def compare_buffers(module: Module, before: Mapping[str, object]) -> set[str]:
    """Return the names of the buffers that have changed since `checksum_buffers` returned `before`."""
    after = checksum_buffers(module)
    return {name for name in after if after[name] != before.get(name)}


def note_changed_buffers(names: set[str]) -> Iterator[str]:
    """Yield the warning that private training discards the changes of these buffers, if there are any."""
    if names:
        yield (
            f"training changes buffers that keep their initial values under differential privacy: "
            f"{escape_invisible(', '.join(sorted(names)))}. If the model reads them, its predictions may be wrong: "
            f"make them trained weights or public constants, or compute them in a parametrisation "
            f"(torch.nn.utils.parametrize)"
        )


def note_unscaled_inputs(general: GeneralPath, row: Row) -> Iterator[str]:
    """Yield a warning if the model leaves the scaling of its input columns to batch normalisation."""
    # These are the batch normalisation layers that have untrained statistics, or were converted to GroupNorm.
    layers = {name: layer for name, layer in general.model.named_modules() if lacks_statistics(layer)}
    if not layers or not all(weight.requires_grad for weight in general.model.parameters()):
        # The hook below recognises raw inputs by their lack of a gradient. It would mistake the outputs of frozen
        # layers for raw inputs, so a model with frozen weights is not checked.
        return
    names: set[str] = set()

    def record(name: str, _: Module, args: tuple[Tensor, ...]) -> None:
        if not args or not torch.is_grad_enabled():
            return
        layer_input = args[0]
        is_tabular = layer_input.ndim == 2  # shape (rows, columns)
        if is_tabular and not layer_input.requires_grad:  # no trained layer comes before this one
            names.add(name)

    def trace(inputs: Any, _: Any) -> None:
        for name, layer in layers.items():
            layer.register_forward_pre_hook(partial(record, name))  # `general.run` removes the hook afterwards
        call_model(general.model, inputs)

    with keep_generators(), torch.enable_grad(), warnings.catch_warnings(action="ignore"):
        general.run(trace, row, _SEED_KEY)
    for name in sorted(names):
        yield (
            f"batch normalisation of the inputs (layer {name!r}) cannot learn the columns' scales under differential "
            "privacy, so the model may be much worse. Unless --init gives it trained statistics, let the study tune "
            "itself, or remove the layer and scale each column by public constants"
        )


def sketches_differ(first: Tensor | None, second: Tensor | None) -> bool:
    """Return whether two gradient sketches differ by more than rounding. None stands for a row that failed."""
    if first is None and second is None:
        return False
    if first is None or second is None:
        return True
    distance = (first - second).norm()
    return bool(distance > _ROUNDING_TOLERANCE * first.norm())
