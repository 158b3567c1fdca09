"""Sum clipped per-example gradients, many examples at a time. This is called the *vectorised path*.

Adding or removing one example changes the sum by at most the clip norm C. An example *counts as 0*, and adds nothing
to the sum, if its gradient is not finite, it has an invalid value (non_raising.py), or it raises (failing_slots.py).

Every gradient is computed under `torch.func.vmap`. The model's code sees one example at a time, so a clipped gradient
depends only on its own example, whatever the model does. Its rounding also depends on its position in the batch, which
would shift if an earlier example were removed. So each example gets a secret, random position: its *slot* (slots.py).
Norms and sums use float64, or float32 with a bound on the rounding error (float32_sum.py).

Common layers are *tapped* (layer_hooks.py): a tensor of zeros, the *tap*, is added to the layer's output, and the
backward pass computes only the tap's gradient δ. The weight gradients are formed from δ and the layer's input, a few
examples at a time (gradients.py), which takes a fraction of the time and memory. A *trial* run on an input of zeros
finds these layers. A wrongly detected layer would cost accuracy but no privacy, because the measured norm bounds
the same vector that is summed.

Dropout draws separately for every slot, including empty ones, so removing an example changes no other draw. The draws
must be secret (`networks.pytorch.privacy.secret_seeds`).

Every pass, and every trial, starts from the same state of the model (`networks.pytorch.per_example.model_state`).
Otherwise an attribute could carry an example into later micro-batches.
"""

import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.func import vjp, vmap

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.client.privacy.bounded_step import INPUTS, TALLY, TALLY_SIZE
from fedbucket.client.privacy.secret_slots import PADDING_SLOT, Slots, rounding_margin
from fedbucket.networks.pytorch.data.structures import as_batch, count_rows, list_tensors, map_tensors
from fedbucket.networks.pytorch.model_weights.snapshots import resume, snapshot
from fedbucket.networks.pytorch.per_example import float32_sum
from fedbucket.networks.pytorch.per_example.failing_slots import run_without_failures
from fedbucket.networks.pytorch.per_example.gradients import Dense, Gradient, Product, Validity, add_clipped, may_cancel
from fedbucket.networks.pytorch.per_example.kernel_probe import needs_single_rows
from fedbucket.networks.pytorch.per_example.layer_hooks import (
    Layer,
    Loss,
    Taps,
    call_with_parameters,
    find_layers,
    per_example_mode,
)
from fedbucket.networks.pytorch.per_example.layer_inputs import InputObserver
from fedbucket.networks.pytorch.per_example.micro_batch import (
    count_gradient_bytes,
    guard_memory,
    usual_micro_batch,
)
from fedbucket.networks.pytorch.per_example.model_state import LoadBase, ModelState
from fedbucket.networks.pytorch.per_example.non_raising import INVALID_VALUES
from fedbucket.networks.pytorch.per_example.patches import put_channels_last
from fedbucket.networks.pytorch.per_example.slots import aligned, fill_slots, micro_batches, pin_threads
from fedbucket.networks.pytorch.per_example.supported_layers import (
    require_batchable_layers,
    require_no_batch_statistics,
)
from fedbucket.networks.pytorch.user_task.repeated_warnings import show_warnings_once
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.privacy.checks import require_positive, require_positive_integer

log = logging.getLogger(__name__)

_NON_FINITE_WARNING = (
    f"%d of %d examples count as 0: their gradients are not finite. Look for NaN in the data, {INVALID_VALUES}"
)
# A checkpoint's key for whether the interrupted sum tapped no layer. Stored checkpoints fix its spelling.
_NO_TAPS = "general"
SLOTS = ".slots"  # the slots' key in a checkpoint; no parameter's name begins with a dot


class ClippedSum(NamedTuple):
    """A sum of clipped per-example gradients.

    Attributes:
        tensors: the float64 sum for each trainable parameter, by name, in the parameter's shape and on its device.
        non_finite: how many examples counted as 0 because their gradient was not finite. It must not leave the site.
    """

    tensors: dict[str, Tensor]
    non_finite: int


def warn_of_zeroed_examples(non_finite: int, examples: int, error: BaseException | None = None) -> None:
    """Log locally how many examples counted as 0, and the last error that one of them raised."""
    if error is not None:
        log.warning("%d of %d examples count as 0. The last error was %r", non_finite, examples, error)
    elif non_finite:
        log.warning(_NON_FINITE_WARNING, non_finite, examples)


@contextmanager
def skip_repeated_warnings() -> Iterator[None]:
    """Within the block, log each distinct warning of `warn_of_zeroed_examples` only once."""
    logged: set[str] = set()

    def is_new(record: logging.LogRecord) -> bool:
        message = record.getMessage()
        if message in logged:
            return False
        logged.add(message)
        return True

    log.addFilter(is_new)
    try:
        yield
    finally:
        log.removeFilter(is_new)


class ClippedGradients:
    """Sums Σ_i g_i·min(1, C/‖g_i‖), where g_i is the gradient at example i over all trainable parameters jointly.

    One instance serves many sums of one model, and inspects the model's layers only once.

    Args:
        model: any module; its mode (train or eval) and its frozen parameters are respected.
        loss: loss(output, target) of a batch, called with the row or rows of one example.
        clip_norm: C > 0.
        micro_batch: how many slots are computed at a time. Memory use grows with it. The default is
            `usual_micro_batch`. The size drops to 1 if `kernel_probe.needs_single_rows` requires that.
        in_float64: whether to avoid the faster float32 partial sums. Their error bound holds only if removing one
            example leaves all other examples in their micro-batches.
        load_base: reloads the frozen weights if an example overwrites them.
        observer: centres the gradients, and adds the statistics of the layers' inputs to each sum.
        originals: unchanging tensors from which the weights can be restored (see `ModelState`).

    Raises:
        UnsupportedModel: a layer keeps statistics of the batch, or does not support per-example gradients.
        ValueError: `clip_norm` or `micro_batch` is out of range.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        clip_norm: float,
        micro_batch: int | None = None,
        in_float64: bool = False,
        load_base: LoadBase | None = None,
        observer: InputObserver | None = None,
        originals: Mapping[str, Tensor] | None = None,
    ) -> None:
        require_no_batch_statistics(model)
        require_batchable_layers(model)
        if not any(parameter.requires_grad for parameter in model.parameters()):
            raise UnsupportedModel("model: expected a parameter with requires_grad, got none")
        self._model = model
        self._loss = loss
        self._in_float64 = in_float64
        self._load_base = load_base
        self._originals = originals
        self._observer = observer or InputObserver()
        self._clip_norm = require_positive("clip_norm", clip_norm)
        self._micro_batch = None if micro_batch is None else require_positive_integer("micro_batch", micro_batch)
        self._layers: dict[str, Layer] | None = None  # the tapped layers, found on first use
        self._functions: set[str] = set()  # the torch functions that the model and the loss have called

    def __call__(
        self,
        inputs: Tensor,
        targets: Tensor,
        slots: Slots,
        checkpointer: Checkpointer = NO_CHECKPOINTS,
        with_tally: bool = False,
    ) -> ClippedSum:
        """Return the sum at the model's present weights, over the examples that have a slot.

        An example whose gradient is not finite counts as 0.

        Args:
            inputs: shape (n, …); may be empty.
            targets: shape (n, …).
            slots: the index of the example in each slot, or `PADDING_SLOT`. In production, `random_slots` draws them
                afresh for every sum.
            checkpointer: the checkpoints. A resumed sum keeps its original slots. Errors of `checkpointer` propagate.
            with_tally: whether the result also has a tally of the norms (`client.privacy.bounded_step`).

        Raises:
            ValueError: inputs and targets of different length, or too many slots for a sum in float64.
            UnsupportedModel: a micro-batch does not fit into memory.
        """
        if count_rows(inputs) != count_rows(targets):
            raise ValueError(f"targets: expected {count_rows(inputs)} like the inputs, got {count_rows(targets)}")
        trained = self._list_trained()
        sums = {
            name: torch.zeros(weight.shape, dtype=torch.float64, device=weight.device)
            for name, weight in trained.items()
        }
        if with_tally:
            sums[TALLY] = next(iter(sums.values())).new_zeros(TALLY_SIZE)
        if self._observer.size:
            sums[INPUTS] = next(iter(sums.values())).new_zeros(self._observer.size)
        non_finite = self.add_to(sums, inputs, targets, slots, checkpointer)
        warn_of_zeroed_examples(non_finite, int((slots != PADDING_SLOT).sum()))
        return ClippedSum(sums, non_finite)

    def add_to(
        self,
        sums: dict[str, Tensor],
        inputs: Any,
        targets: Any,
        slots: Slots,
        checkpointer: Checkpointer = NO_CHECKPOINTS,
        all_slots: int | None = None,
        state: ModelState | None = None,
    ) -> int:
        """Add the clipped gradients to `sums`, and return how many examples had a non-finite gradient.

        Args:
            inputs, targets: tensors of shape (n, …), which may be nested in dicts, tuples and lists.
            all_slots: the number of slots in the whole sum, if `slots` are only a part of it. The clip norm is reduced
                by a margin for rounding errors, which depends on this number.
            state: the model's current state, if the caller has already recorded it.
        """
        state = state or self._record_state()
        parameters = self._list_trained()
        device = list_tensors(inputs)[0].device
        example_size = _count_values(inputs)
        dimension = sum(total.numel() for total in sums.values())
        find_margin = partial(rounding_margin, all_slots or len(slots), dimension)
        pin_threads()  # an example's rounding also depends on the number of threads

        checkpointed = {**sums, SLOTS: torch.from_numpy(slots.copy())}
        if self._layers is None:  # the layers have not been searched for yet
            self._layers = self._find_tapped_layers(state, inputs, targets)
        # Resuming overwrites the sums and slots in `checkpointed` in place. It also restores the random state, so it
        # must follow the trial above, which may draw random numbers.
        progress = resume(checkpointer, checkpointed, optimizer=None)
        non_finite: int = progress.get("non_finite", 0)
        slots_done = progress.get("slots", 0)
        if progress.get(_NO_TAPS):
            self._layers = {}

        while slots_done < len(slots):
            batch_size = self._micro_batch or usual_micro_batch(self._model, self._layers, example_size)
            batch = next(micro_batches(len(slots), batch_size, slots_done))
            rows = checkpointed[SLOTS][batch].numpy()  # the index of each slot's example, or `PADDING_SLOT`
            run_pass = partial(self._run_pass, state, inputs, targets)
            gradients, remaining = run_without_failures(run_pass, rows, device)
            is_occupied = torch.from_numpy(remaining != PADDING_SLOT)
            with guard_memory(len(rows), parameters, self._layers):
                # In some builds of torch, functions such as `sin` round a row differently depending on the other rows.
                # The pass above has recorded which functions the model calls.
                if len(rows) > 1 and needs_single_rows(self._model, self._functions, device):
                    self._micro_batch = 1
                    continue  # discard these gradients, and repeat the slots one at a time
                max_norm = self._clip_norm * (1 - find_margin(may_cancel=may_cancel(gradients)))
                non_finite += self._clip_and_add(sums, gradients, is_occupied, max_norm)
            non_finite += int((rows != PADDING_SLOT).sum()) - int(is_occupied.sum())
            del gradients  # otherwise two micro-batches would be in memory

            slots_done = batch.stop
            progress = {"slots": slots_done, "non_finite": non_finite, _NO_TAPS: not self._layers}
            checkpointer.step_done(partial(snapshot, checkpointed, optimizer=None, progress=progress))
        return non_finite

    def find_micro_batch(self, inputs: Tensor, targets: Tensor) -> int:
        """Return the size of a micro-batch for examples of these shapes. Their values are not read."""
        if self._layers is None:
            self._layers = self._find_tapped_layers(self._record_state(), inputs, targets)
        return self._micro_batch or usual_micro_batch(self._model, self._layers, _count_values(inputs))

    def count_gradient_bytes(self) -> int:
        """Return the memory that one example's gradients take, for the shapes of the last pass."""
        return count_gradient_bytes(self._list_trained(), self._layers or {})

    def measure_norms(self, inputs: Any, targets: Any) -> Tensor:
        """Return each example's gradient norm before clipping: shape (n,), float64. It has no noise."""
        state = self._record_state()
        if self._layers is None:
            self._layers = self._find_tapped_layers(state, inputs, targets)
        squares = []
        with guard_memory(count_rows(inputs), self._list_trained(), self._layers):
            for gradient in self._compute_gradients(state, inputs, targets):
                parts: Sequence[Gradient]
                if isinstance(gradient, Product):
                    parts = gradient.to_dense(slice(None))  # multiply the factors out, for all examples
                else:
                    parts = [gradient]
                squares += [part.squared_norms().detach() for part in parts]
        return torch.stack(squares).sum(dim=0).sqrt()

    def _run_pass(self, state: ModelState, inputs: Any, targets: Any, rows: Slots) -> list[Gradient | Product]:
        with guard_memory(len(rows), self._list_trained(), self._layers or {}):
            return self._compute_gradients(state, fill_slots(inputs, rows), fill_slots(targets, rows))

    def _clip_and_add(
        self, sums: dict[str, Tensor], gradients: list[Gradient | Product], is_occupied: Tensor, max_norm: float
    ) -> int:
        """Add one micro-batch to `sums`, and return how many of its examples had a non-finite gradient.

        Args:
            is_occupied: for each slot, whether it holds an example.
        """
        with torch.no_grad():  # tensors other than parameters may require a gradient too
            if not self._in_float64 and float32_sum.is_supported(sums, gradients, max_norm):
                return float32_sum.add_clipped(sums, gradients, is_occupied, max_norm)
            return add_clipped(sums, gradients, is_occupied, max_norm)

    def _record_state(self) -> ModelState:
        return ModelState(self._model, self._load_base, self._loss, self._originals)

    def _list_trained(self) -> dict[str, Tensor]:
        return {name: weight for name, weight in self._model.named_parameters() if weight.requires_grad}

    def _arrange_trained_in_memory(self) -> dict[str, Tensor]:
        """Return the trained weights in the memory layout for one pass.

        Call this again for every pass: some of the results are copies, which `ModelState` would not restore.
        """
        trained = self._list_trained()
        return {name: _arrange_in_memory(weight.detach()) for name, weight in trained.items()}

    def _find_tapped_layers(self, state: ModelState, inputs: Any, targets: Any) -> dict[str, Layer]:
        """Find the layers to tap. The trial runs on zeros, so the choice does not depend on any example.

        Empty slots hold zeros too, so a task that fails on an empty slot always fails here. Otherwise it would fail
        only when a slot is empty, and so reveal that a row is missing.
        """
        zero_inputs, zero_targets = map_tensors(
            lambda examples: examples.new_zeros((1, *examples.shape[1:])), (inputs, targets)
        )
        x, y = map_tensors(lambda examples: examples[0].clone(), (zero_inputs, zero_targets))
        with state.isolate():  # restores the model's state afterwards
            layers = find_layers(self._model, self._loss, self._arrange_trained_in_memory(), as_batch(x), as_batch(y))
        if not layers:  # `find_layers` may have suppressed an error of the model, so run the model again to raise it
            with guard_memory(1, self._list_trained(), layers):
                self._compute_gradients(state, zero_inputs, zero_targets)
        return layers

    def _compute_gradients(self, state: ModelState, inputs: Any, targets: Any) -> list[Gradient | Product]:
        """Return the unclipped per-example gradients of one micro-batch."""
        parameters = self._arrange_trained_in_memory()
        layers = self._layers or {}
        tapped = {}
        for name, layer in layers.items():
            tapped[name] = parameters[name]
            if layer.bias:  # the name of the bias parameter
                tapped[layer.bias] = parameters[layer.bias]
        untapped = {name: parameter for name, parameter in parameters.items() if name not in tapped}

        taps = Taps({id(parameter): name for name, parameter in tapped.items()}, copies_views=True)
        with state.isolate(), self._observer.watch(taps.layer_inputs, has_taps=True):
            untapped_gradients, deltas, layer_inputs, is_valid = self._differentiate(
                tapped, untapped, taps, inputs, targets
            )
        self._functions |= taps.functions
        # Release the recorded layer inputs. `taps` is in a reference cycle, and would keep them until garbage
        # collection.
        taps.layer_inputs.clear()
        if any(taps.calls[name] != 1 for name in layers):
            self._layers = {}  # the model behaved differently in its trial, so tap no layer from now on
            return self._compute_gradients(state, inputs, targets)

        device = next(iter(parameters.values())).device
        gradients: list[Gradient | Product] = [*self._observer.describe(layer_inputs, count_rows(inputs), device)]
        layer_inputs |= self._observer.centre_tapped(layers, layer_inputs)
        untapped_gradients |= self._observer.centre_dense(untapped_gradients)
        for name, layer in layers.items():
            gradients.append(layer.gradient(name, layer.bias, layer_inputs[name], deltas[name]))
        for name, gradient in untapped_gradients.items():
            gradients.append(Dense(name, gradient.reshape(count_rows(inputs), -1)))
        return [*gradients, Validity(is_valid)]

    def _differentiate(
        self, tapped: dict[str, Tensor], untapped: dict[str, Tensor], taps: Taps, inputs: Any, targets: Any
    ) -> Any:
        """Run `_differentiate_example` under `vmap`. Each resulting tensor has the examples on its first axis."""
        frozen = {}
        for name, weight in self._model.named_parameters():
            if not weight.requires_grad:
                frozen[name] = aligned(weight.detach())

        def example_loss(untapped: dict[str, Tensor], zeros: dict[str, Tensor], x: Any, y: Any) -> Any:
            with per_example_mode(taps.adding(zeros)) as guard:  # adds `zeros` to the tapped layers' outputs
                x = as_batch(x)
                y = as_batch(y)
                output = call_with_parameters(self._model, frozen | tapped | untapped, x)
                self._observer.record_targets(output, y)
                loss = self._loss(output, y)
            # If the tapped layers did not each run once, `_compute_gradients` retries without taps, so do not fail yet.
            if not loss.requires_grad and all(taps.calls[name] == 1 for name in zeros):
                raise UnsupportedModel("the loss has no gradient in any weight: look for detach(), argmax() or no_grad")
            return loss, taps, guard

        layers = self._layers or {}
        zeros = {name: tapped[name].new_zeros(()).expand(layer.shape) for name, layer in layers.items()}
        differentiate = partial(_differentiate_example, example_loss, untapped, zeros)
        with warnings.catch_warnings(), show_warnings_once():
            # PyTorch warns of each operation that vmap computes in a loop, even of the usual global average pooling.
            warnings.filterwarnings("ignore", "There is a performance drop", UserWarning)
            return vmap(differentiate, randomness="different")(inputs, targets)


def _count_values(inputs: Any) -> int:
    """Return the number of values in one example's inputs."""
    return sum(tensor.shape[1:].numel() for tensor in list_tensors(inputs))


def _differentiate_example(
    example_loss: Any, untapped: dict[str, Tensor], zeros: dict[str, Tensor], x: Any, y: Any
) -> Any:
    """Differentiate one example's loss.

    This replaces `torch.func.grad`, whose import of torch's compiler takes a second. `vjp` serves only to enable
    autograd under `vmap`, and the gradients are passed out as its auxiliary result.

    The backward pass must run under `vmap` too. On a whole batch, torch chooses some formulas from all rows together.
    For example, the gradient of a product depends on whether any row contains a zero.

    Args:
        untapped: the trained weights that are differentiated directly.
        zeros: the taps, by the name of their layer's weight.

    Returns:
        Three dictionaries by weight name: the untapped gradients, the taps' gradients, and the tapped layers' inputs.
        Then whether all the example's values were valid.
    """

    def forward_and_backward(untapped: dict[str, Tensor], zeros: dict[str, Tensor]) -> Any:
        # The example is cloned, because a task may change it in place.
        loss, taps, guard = example_loss(untapped, zeros, *map_tensors(Tensor.clone, (x, y)))
        leaves = [*untapped.values(), *zeros.values()]
        gradients = _backward(loss.sum(), leaves, create_graph=taps.needs_graph)
        first_tap = len(untapped)
        untapped_gradients = dict(zip(untapped, gradients[:first_tap], strict=True))
        deltas = dict(zip(zeros, gradients[first_tap:], strict=True))
        is_valid = loss.new_ones((), dtype=torch.bool) if guard.has_invalid is None else ~guard.has_invalid
        return loss, (untapped_gradients, deltas, taps.layer_inputs, is_valid)

    *_, auxiliary = vjp(forward_and_backward, untapped, zeros, has_aux=True)
    return auxiliary


def _backward(loss: Tensor, leaves: list[Tensor], *, create_graph: bool) -> tuple[Tensor, ...]:
    if not loss.requires_grad:  # unlike in its trial, the model called no tapped layer
        return tuple(torch.zeros_like(leaf) for leaf in leaves)
    if not loss.is_cpu:
        # Without a graph, the backward pass on other devices uses fused kernels, which `vmap` may be unable to batch.
        create_graph = True
    return torch.autograd.grad(loss, leaves, retain_graph=False, create_graph=create_graph, materialize_grads=True)


def _arrange_in_memory(parameter: Tensor) -> Tensor:
    """Return a parameter in aligned memory, with the channels last if it is a convolution kernel.

    Alignment affects an example's rounding, so it must not vary.
    """
    is_kernel = parameter.ndim == 4  # (output channels, input channels, height, width)
    if not is_kernel:
        return aligned(parameter)
    return put_channels_last(parameter)
