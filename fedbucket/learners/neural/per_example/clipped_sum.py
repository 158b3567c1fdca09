"""The vectorised path: a sum of clipped gradients, which moves by at most C when an example joins or leaves.

Every gradient is taken under `torch.func.vmap`: as far as its code can tell, the model sees one example at a time, so
that a clipped gradient depends on its own example alone whatever the model does. What is left of an example's
neighbours is its place among them, and that is a secret slot (`learners.neural.per_example.slots`). Norms and sums are
float64, or float32 with a bound on their rounding (`learners.neural.per_example.float32_sum`).

For the usual layers `vmap` goes back to their outputs only (`learners.neural.per_example.layer_hooks`). The gradients
of their weights are formed from that, a few examples at a time (`learners.neural.per_example.gradients`), which takes a
fraction of the time and memory.
If the layers were found wrongly, that would cost accuracy but no privacy: the norm is that of the very vector that is
summed.

A model's dropout draws anew for every slot, holes too, so that one example less changes no other draw. The draws must
be secret (`learners.neural.training.seed_secretly`).

Every pass, and every trial, starts from the same state of the model (`learners.neural.per_example.model_state`).
Otherwise an attribute could carry an example into later micro-batches.
"""

import logging
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.func import vjp, vmap

from fedbucket.client.checkpoints import NO_CHECKPOINTS, Checkpointer
from fedbucket.client.privacy.secret_slots import rounding as rounding
from fedbucket.learners.neural.data.structures import as_batch, count_rows, list_tensors, map_tensors
from fedbucket.learners.neural.per_example import float32_sum as narrow
from fedbucket.learners.neural.per_example.gradients import Dense, Gradient, Product, add_clipped
from fedbucket.learners.neural.per_example.kernel_probe import needs_single_rows
from fedbucket.learners.neural.per_example.layer_hooks import Layer, Loss, Taps, find_layers, one_at_a_time, output_of
from fedbucket.learners.neural.per_example.micro_batch import room_for, usual_micro_batch
from fedbucket.learners.neural.per_example.model_state import LoadBase, ModelState
from fedbucket.learners.neural.per_example.slots import (
    HOLE,
    Slots,
    aligned,
    hold_threads,
    micro_batches,
    seated,
)
from fedbucket.learners.neural.per_example.supported_layers import refuse_batch_statistics, refuse_unmapped
from fedbucket.learners.neural.snapshots import resume, snapshot
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.privacy.checks import count, positive

log = logging.getLogger(__name__)

_NOT_FINITE = (
    "%d of %d examples count as 0: their gradients are not finite. Look for NaN in the data, an index beyond its "
    "embedding, or BCELoss on numbers outside 0 to 1"
)
SLOTS = ".slots"  # in a checkpoint; no parameter's name begins with a dot


class ClippedSum(NamedTuple):
    """A sum of clipped per-example gradients.

    Attributes:
        tensors: by name of each parameter with requires_grad, of its shape and on its device, float64.
        non_finite: how many examples counted as 0 since their gradient was not finite: private, for the client's log.
    """

    tensors: dict[str, Tensor]
    non_finite: int


def warn_of_zeros(non_finite: int, examples: int, error: BaseException | None = None) -> None:
    """Log, for the client's own people, how many examples counted as 0, and the last error that one raised."""
    if error is not None:
        log.warning("%d of %d examples count as 0. The last error was %r", non_finite, examples, error)
    elif non_finite:
        log.warning(_NOT_FINITE, non_finite, examples)


class ClippedGradients:
    """Sums Σ_i g_i·min(1, C/‖g_i‖), where g_i is the gradient at example i over all trainable parameters jointly.

    It serves many sums of one model, and looks at the model's layers once.

    Args:
        model: any module; its mode (train or eval) and its frozen parameters are respected.
        loss: loss(output, target) of a batch, called with the row or rows of one example.
        clip_norm: C > 0.
        micro_batch: how many slots are computed at a time (`slots.micro_batches`): memory grows with it. None takes
            `micro_batch.usual_micro_batch`. It becomes 1 where `kernel_probe.needs_single_rows` requires it.
        in_float64: never use float32 partial sums, whose bound needs every example to stay in its micro-batch.
        load_base: as for `ModelState`.

    Raises:
        UnsupportedModel: a layer keeps statistics of the batch, or has no gradient of single examples.
        ValueError: a number out of its range.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        clip_norm: float,
        micro_batch: int | None = None,
        in_float64: bool = False,
        load_base: LoadBase | None = None,
    ) -> None:
        refuse_batch_statistics(model)
        refuse_unmapped(model)
        if not any(parameter.requires_grad for parameter in model.parameters()):
            raise UnsupportedModel("model: expected a parameter with requires_grad, got none")
        self._model = model
        self._loss = loss
        self._in_float64 = in_float64
        self._load_base = load_base
        self._clip_norm = positive("clip_norm", clip_norm)
        self._micro_batch = None if micro_batch is None else count("micro_batch", micro_batch)
        self._layers: dict[str, Layer] | None = None  # found at the first example
        self._functions: set[str] = set()  # of torch, which the model and the loss have called

    def __call__(
        self, inputs: Tensor, targets: Tensor, slots: Slots, saves: Checkpointer = NO_CHECKPOINTS
    ) -> ClippedSum:
        """Return the sum at the model's present weights, over the examples that have a slot.

        An example whose gradient is not finite counts as 0.

        Args:
            inputs: shape (n, …); may be empty.
            targets: shape (n, …).
            slots: which example sits where, for this sum alone; `slots.random_slots` in production.
            saves: where the sum goes on from, in the slots that it was begun in; raises what that raises.

        Raises:
            ValueError: inputs and targets of different length, or too many slots for a sum in float64.
            UnsupportedModel: a micro-batch does not fit into memory.
        """
        if len(inputs) != len(targets):
            raise ValueError(f"targets: expected {len(inputs)} like the inputs, got {len(targets)}")
        trained = self._list_trained()
        sums = {name: torch.zeros(p.shape, dtype=torch.float64, device=p.device) for name, p in trained.items()}
        non_finite = self.add_to(sums, inputs, targets, slots, saves)
        warn_of_zeros(non_finite, int((slots != HOLE).sum()))
        return ClippedSum(sums, non_finite)

    def add_to(
        self,
        sums: dict[str, Tensor],
        inputs: Any,
        targets: Any,
        slots: Slots,
        saves: Checkpointer = NO_CHECKPOINTS,
        all_slots: int | None = None,
        state: ModelState | None = None,
    ) -> int:
        """Add what a call returns to `sums`, and return how many examples count as 0. Examples may be nested.

        Args:
            all_slots: if `slots` are a span of a longer sum, the length of that, which sets the margin for rounding.
            state: the model's present state, if the caller has recorded it already.
        """
        state = state or self._record_state()
        parameters = self._list_trained()
        tensors = list_tensors(inputs)
        device = tensors[0].device
        elements = sum(each.shape[1:].numel() for each in tensors)
        dimension = sum(total.numel() for total in sums.values())
        target = self._clip_norm * (1 - rounding(all_slots or len(slots), dimension))
        hold_threads()
        kept = {**sums, SLOTS: torch.from_numpy(slots.copy())}
        if self._layers is None:
            self._layers = self._tried(state, inputs, targets)
        begun = resume(saves, kept, None)  # after the trial, which may draw random numbers
        non_finite: int = begun.get("non_finite", 0)
        if begun.get("general"):
            self._layers = {}
        done = begun.get("slots", 0)
        while done < len(slots):
            size = self._micro_batch or usual_micro_batch(self._model, self._layers, elements)
            batch = next(micro_batches(len(slots), size, done))
            rows = kept[SLOTS][batch].numpy()
            present = torch.from_numpy(rows != HOLE)
            with room_for(len(rows), parameters, self._layers):
                gradients = self._gradients(state, seated(inputs, rows), seated(targets, rows))
                if len(rows) > 1 and needs_single_rows(self._model, self._functions, device):
                    self._micro_batch = 1
                    continue  # these gradients are discarded
                is_narrow = not self._in_float64 and narrow.suits(sums, gradients, target)
                add = narrow.add_clipped if is_narrow else add_clipped
                with torch.no_grad():  # a tensor that is no parameter may ask for a gradient, too
                    non_finite += add(sums, gradients, present.to(device), target)
            del gradients  # or two micro-batches would be in memory
            done = batch.stop
            place = {"slots": done, "non_finite": non_finite, "general": not self._layers}
            saves.step_done(partial(snapshot, kept, None, place))
        return non_finite

    def find_micro_batch(self, inputs: Tensor, targets: Tensor) -> int:
        """Return the size of a micro-batch for examples of these shapes. Their values are not read."""
        if self._layers is None:
            self._layers = self._tried(self._record_state(), inputs, targets)
        return self._micro_batch or usual_micro_batch(self._model, self._layers, inputs.shape[1:].numel())

    def measure_norms(self, inputs: Any, targets: Any) -> Tensor:
        """Return each example's gradient norm before clipping: shape (n,), float64. It is exact, and not private."""
        state = self._record_state()
        if self._layers is None:
            self._layers = self._tried(state, inputs, targets)
        squares = []
        with room_for(count_rows(inputs), self._list_trained(), self._layers):
            for gradient in self._gradients(state, inputs, targets):
                if isinstance(gradient, Product):
                    parts = gradient.formed(slice(None))
                else:
                    parts = [gradient]
                squares += [part.squared_norms().detach() for part in parts]
        return torch.stack(squares).sum(dim=0).sqrt()

    def _record_state(self) -> ModelState:
        return ModelState(self._model, self._load_base, self._loss)

    def _list_trained(self) -> dict[str, Tensor]:
        return {name: weight for name, weight in self._model.named_parameters() if weight.requires_grad}

    def _lay_out_trained(self) -> dict[str, Tensor]:
        """Return the trained weights for one pass. Some are copies, which `ModelState` would not restore."""
        return {name: _laid_out(weight.detach()) for name, weight in self._list_trained().items()}

    def _tried(self, state: ModelState, inputs: Any, targets: Any) -> dict[str, Layer]:
        """Return the layers to tap, by a trial on zeros, so that no example decides them.

        A task that fails on a hole fails here. It would otherwise fail only where a row is missing, and tell of that.
        """
        x, y = map_tensors(lambda examples: examples.new_zeros((1, *examples.shape[1:])), (inputs, targets))
        example = map_tensors(lambda examples: examples[0].clone(), (x, y))
        with state.isolate():
            layers = find_layers(self._model, self._loss, self._lay_out_trained(), *map(as_batch, example))
        if not layers:
            with room_for(1, self._list_trained(), layers):
                self._gradients(state, x, y)
        return layers

    def _gradients(self, state: ModelState, x: Any, y: Any) -> list[Gradient | Product]:
        parameters = self._lay_out_trained()
        layers = self._layers or {}
        cut = {name: parameters[name] for weight, layer in layers.items() for name in (weight, layer.bias) if name}
        free = {name: parameter for name, parameter in parameters.items() if name not in cut}
        taps = Taps({id(parameter): name for name, parameter in cut.items()})
        with state.isolate():
            (dense, deltas), seen = self._differentiate(cut, free, taps, x, y)
        self._functions |= taps.functions
        taps.seen.clear()  # `taps` refers to itself, and would keep all this until the collector comes
        if any(taps.calls[name] != 1 for name in layers):
            self._layers = {}  # the model ran otherwise than on its trial: from now on, every parameter the general way
            return self._gradients(state, x, y)
        tapped = [layer.gradient(name, layer.bias, seen[name], deltas[name]) for name, layer in layers.items()]
        return [*tapped, *(Dense(name, gradient.reshape(count_rows(x), -1)) for name, gradient in dense.items())]

    def _differentiate(self, cut: dict[str, Tensor], free: dict[str, Tensor], taps: Taps, x: Any, y: Any) -> Any:
        # ((gradients in `free`, gradients in the taps), what was seen), each by name and with the examples in front.
        frozen = {name: aligned(p.detach()) for name, p in self._model.named_parameters() if not p.requires_grad}

        def example_loss(free: dict[str, Tensor], zeros: dict[str, Tensor], x: Any, y: Any) -> Any:
            with one_at_a_time(taps.adding(zeros)):
                x = as_batch(x)
                y = as_batch(y)
                loss = self._loss(output_of(self._model, frozen | cut | free, x), y)
            if not loss.requires_grad and all(taps.calls[name] == 1 for name in zeros):
                raise UnsupportedModel("the loss has no gradient in any weight: look for detach(), argmax() or no_grad")
            return loss, taps

        zeros = {weight: cut[weight].new_zeros(layer.shape) for weight, layer in (self._layers or {}).items()}
        return vmap(partial(_of_one_example, example_loss, free, zeros), randomness="different")(x, y)


def _of_one_example(example_loss: Any, free: dict[str, Tensor], zeros: dict[str, Tensor], x: Any, y: Any) -> Any:
    """Return what `torch.func.grad(example_loss)` would. `grad` imports torch's compiler, which takes a second.

    The way back must be under `vmap`, too. On a whole batch torch chooses some formulas by all rows together: that of a
    product, say, by whether any row has a zero.
    """

    def there_and_back(*inputs: dict[str, Tensor]) -> Any:
        loss, taps = example_loss(*inputs, *map_tensors(Tensor.clone, (x, y)))  # a task may change them in place
        leaves = [leaf for some in inputs for leaf in some.values()]
        gradients = iter(_backward(loss.sum(), leaves, taps.needs_graph))
        return loss, ([{name: next(gradients) for name in some} for some in inputs], taps.seen)

    return vjp(there_and_back, free, zeros, has_aux=True)[-1]


def _backward(loss: Tensor, leaves: list[Tensor], create_graph: bool) -> tuple[Tensor, ...]:
    if not loss.requires_grad:  # the model ran otherwise than on its trial, and passed no tap
        return tuple(torch.zeros_like(leaf) for leaf in leaves)
    create_graph |= not loss.is_cpu  # other devices have fused kernels, which `vmap` may not batch
    return torch.autograd.grad(loss, leaves, retain_graph=False, create_graph=create_graph, materialize_grads=True)


def _laid_out(parameter: Tensor) -> Tensor:
    # Convolution kernels with channels last, explicitly so even for one channel: PyTorch then lays out all activations
    # in this way, for which its CPU kernels, of pooling above all, are up to ten times faster.
    if parameter.ndim != 4:
        return aligned(parameter)
    return parameter.permute(0, 2, 3, 1).clone(memory_format=torch.contiguous_format).permute(0, 3, 1, 2)
