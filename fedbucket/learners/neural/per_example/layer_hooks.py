"""Which layers need no gradient in their weight, and what is recorded of these layers instead.

The gradient of a layer's weight follows from what the layer saw and from δ, the gradient of its output
(`learners.neural.per_example.gradients`). δ is the gradient in a tap: a zero added to the output.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Size, Tensor, nn
from torch.func import functional_call
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.overrides import TorchFunctionMode

from fedbucket.learners.neural.data.structures import call_arguments
from fedbucket.learners.neural.per_example.attention import multi_head_attention
from fedbucket.learners.neural.per_example.gradients import Gradient, Product, of_convolution, of_embedding, of_linear
from fedbucket.learners.neural.per_example.lstm import lstm
from fedbucket.learners.neural.per_example.non_raising import quietly
from fedbucket.learners.neural.per_example.supported_layers import refuse_decisions, refuse_uneven_draws
from fedbucket.learners.neural.torch_internals import count_writes, find_tensor_registries, pretend_to_compile
from fedbucket.protocol.errors import TaskError

log = logging.getLogger(__name__)

Loss = Callable[[Any, Any], Tensor]

_AUTOCAST = ("cpu", "cuda")
_NEED_GRAPH = {"group_norm", "mish", "_weight_norm", "cumprod"}


@dataclass(frozen=True)
class Layer:
    """A layer that is tapped.

    Attributes:
        bias: the name of the bias that its weight was used with, None where that has no name here.
        shape: of its output for one example, and so of its tap.
        gradient: (weight, bias, what it saw, δ) → the gradient, both with the examples in front.
    """

    bias: str | None
    shape: Size
    gradient: Callable[[str, str | None, Tensor, Tensor], Gradient | Product]


class Taps(TorchFunctionMode):
    """While active, layers are cut off from their parameters, and tapped.

    Attributes:
        seen: by weight, what its layer saw.
        layers: by weight.
        calls: how often each weight and bias was used so.
        functions: the names of all torch functions that were called.
    """

    def __init__(self, names: Mapping[int, str]) -> None:
        """Watch the parameters with these names, known by their id()."""
        super().__init__()
        self._names = names
        self._zeros: Mapping[str, Tensor] = {}
        self._answers: dict[Callable[..., Any], Callable[..., Any]] = {
            functional.linear: self.linear,
            functional.conv2d: self._conv2d,
            functional.embedding: self._embedding,
            functional.cross_entropy: _cross_entropy,
            functional.one_hot: _one_hot,
            functional.multi_head_attention_forward: partial(multi_head_attention, self),
            torch.lstm: partial(lstm, self),
        }
        self._versions: dict[str, int | None] = {}
        self.seen: dict[str, Tensor] = {}
        self.layers: dict[str, Layer] = {}
        self.calls: Counter[str] = Counter()
        self.functions: set[str] = set()

    @property
    def needs_graph(self) -> bool:
        """Whether a function was called whose backward pass `vmap` can batch only with `create_graph`."""
        return not self.functions.isdisjoint(_NEED_GRAPH)

    def adding(self, zeros: Mapping[str, Tensor]) -> "Taps":
        """Return self, set to add `zeros[weight]` to the output of each weight's layer."""
        self._zeros = zeros
        return self

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        """Handle one call of a torch function; raises UnsupportedModel for one that no proof covers."""
        refuse_uneven_draws(function, args, kwargs or {})
        self.functions.add(getattr(function, "__name__", ""))
        answer: Callable[..., Any] = self._answers.get(function) or function
        for kind in _AUTOCAST:
            if torch.is_autocast_enabled(kind):  # `vmap` has no autocast, so the model keeps its own precision
                torch.set_autocast_enabled(kind, False)
        return answer(*args, **(kwargs or {}))

    def cut(self, weight: Tensor, bias: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Return the parameters as a layer that is tapped uses them."""
        if id(weight) not in self._names:
            return weight, bias
        return weight.detach(), bias.detach() if bias is not None and id(bias) in self._names else bias

    def tap(self, output: Tensor, weight: Tensor, bias: Tensor | None, seen: Tensor, gradient: Any) -> Tensor:
        """Return the output of a layer with its tap, and note what the layer saw; `gradient` is that of `Layer`."""
        zeros = self._note(output.shape, weight, bias, seen, gradient)
        return output if zeros is None else output + zeros

    def _note(self, shape: Size, weight: Tensor, bias: Tensor | None, seen: Tensor, gradient: Any) -> Tensor | None:
        """Note a layer's call, and return its tap if it has one."""
        name = self._names.get(id(weight))
        if name is None:
            return None
        self.saw(weight, seen)
        self.layers[name] = Layer(self._names.get(id(bias)), shape, gradient)
        self.calls.update(used for used in (name, self.layers[name].bias) if used)
        zeros = self._zeros.get(name)
        if zeros is not None and zeros.shape != shape:
            self.calls[name] += 1  # as wrong as a second call
            return None
        return zeros

    def saw(self, weight: Tensor, seen: Tensor) -> None:
        """Note what a layer saw. A later call replaces the note: an LSTM knows its inputs only after its tap."""
        name = self._names.get(id(weight))
        if name is not None:
            self.seen[name], self._versions[name] = seen, count_writes(seen)

    def overwritten(self) -> set[str]:
        """Return the weights whose layers saw something that the model may have changed in place since."""
        return {name for name, then in self._versions.items() if then is None or count_writes(self.seen[name]) != then}

    def linear(self, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:  # noqa: A002 - torch's name
        """Answer for torch's function of that name."""
        if bias is None or (weight.ndim, bias.ndim) != (2, 1) or not {id(weight), id(bias)} <= self._names.keys():
            return self.tap(functional.linear(input, *self.cut(weight, bias)), weight, bias, input, of_linear)
        # Bias and tap are the same for all examples: added together and in place, they save two copies of the output.
        vectors = input.reshape(input.shape[:-1].numel(), input.shape[-1])
        zeros = self._note(Size((len(vectors), len(weight))), weight, bias, input, of_linear)
        offset = bias.detach() if zeros is None else bias.detach() + zeros
        output = (vectors @ weight.detach().T).add_(offset)
        if input.ndim == 2:
            return output
        return output.view(*input.shape[:-1], len(weight))

    def _conv2d(
        self,
        input: Tensor,  # noqa: A002 - torch's name
        weight: Tensor,
        bias: Tensor | None = None,
        stride: int | tuple[int, ...] = 1,
        padding: int | tuple[int, ...] | str = 0,
        dilation: int | tuple[int, ...] = 1,
        groups: int = 1,
    ) -> Tensor:
        if isinstance(padding, str) or groups != 1 or input.ndim != 4:  # no linear layer on patches as `unfold` makes
            return functional.conv2d(input, weight, bias, stride, padding, dilation, groups)
        output = functional.conv2d(input, *self.cut(weight, bias), stride, padding, dilation)
        patches = partial(
            functional.unfold, kernel_size=weight.shape[2:], stride=stride, padding=padding, dilation=dilation
        )
        return self.tap(output, weight, bias, input, partial(of_convolution, patches))

    def _embedding(
        self,
        input: Tensor,  # noqa: A002 - torch's name
        weight: Tensor,
        padding_idx: int | None = None,
        max_norm: float | None = None,
        norm_type: float = 2.0,
        scale_grad_by_freq: bool = False,
        sparse: bool = False,
    ) -> Tensor:
        if scale_grad_by_freq:  # the gradient of a table is then another
            return functional.embedding(input, weight, padding_idx, scale_grad_by_freq=True)
        output = functional.embedding(input, self.cut(weight, None)[0], padding_idx)
        padding = None if padding_idx is None else padding_idx % len(weight)
        return self.tap(output, weight, None, input, partial(of_embedding, padding))


def _cross_entropy(input: Tensor, target: Tensor, *args: Any, **kwargs: Any) -> Tensor:  # noqa: A002 - torch's name
    # Of one example without a batch torch has nothing to check, for which it would import a library of algebra.
    is_mean = not args and kwargs.get("reduction", "mean") == "mean"
    if is_mean and input.ndim == 2 and target.shape == (1,) == input.shape[:1]:
        input, target = input[0], target[0]  # noqa: A001 - torch's name
    return functional.cross_entropy(input, target, *args, **kwargs)


def _one_hot(tensor: Tensor, num_classes: int = -1) -> Tensor:
    if num_classes < 0:  # their number would depend on the example, which is refused
        return functional.one_hot(tensor)
    return (tensor[..., None] == torch.arange(num_classes, device=tensor.device)).long()  # torch's own looks at values


@contextmanager
def one_at_a_time(taps: Taps) -> Iterator[None]:
    """Let `vmap` take a model example by example, under `taps`; raises UnsupportedModel if the model does not let it.

    torch is said to compile, in which models do not decide by values, if they can: those of Hugging Face otherwise look
    through their attention masks.
    """
    try:
        with pretend_to_compile(), taps, quietly(), sdpa_kernel(SDPBackend.MATH):  # vmap batches no other attention
            yield
    except RuntimeError as error:
        refuse_decisions(error)
        raise
    except TaskError as error:  # of the task's loss
        if isinstance(error.__cause__, RuntimeError):
            refuse_decisions(error.__cause__)
        raise


def output_of(model: nn.Module, parameters: Mapping[str, Tensor], x: Any) -> Any:
    """Return the output of `model` with these `parameters`, and leave nothing of `x` in its buffers."""
    buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
    layers = [layer for layer in model.modules() if not isinstance(layer, torch.jit.ScriptModule)]
    held = [each for layer in layers for each in find_tensor_registries(layer)]
    before = [each.copy() for each in held]
    try:
        return functional_call(model, {**buffers, **parameters}, *call_arguments(model, x))
    finally:  # torch does not put back a buffer that was None, nor the tensors of a layer that has two names
        for each, old in zip(held, before, strict=True):
            each.clear()
            each.update(old)


def find_layers(model: nn.Module, loss: Loss, parameters: Mapping[str, Tensor], x: Any, y: Any) -> dict[str, Layer]:
    """Return, by weight, each layer that is called once, and shares no parameter.

    A trial on one example finds these layers. The layers are cut off from their parameters in the trial, so that a
    gradient which still reaches a parameter shows another use of it.

    Args:
        model: any module.
        loss: loss(output, target) of a batch.
        parameters: the parameters to train, by name.
        x: what looks like one example, shape (1, …): no real one, for a model may keep what it sees.
        y: its target, shape (1, …).
    """
    leaves = {name: parameter.detach().requires_grad_() for name, parameter in parameters.items()}
    taps = Taps({id(leaf): name for name, leaf in leaves.items()})
    with torch.enable_grad():
        try:
            with one_at_a_time(taps):
                value = loss(output_of(model, leaves, x), y)
        except Exception as error:  # noqa: BLE001 - what fails on a made-up example need not fail on real ones
            log.debug("the model fails on zeros, so no layer is tapped: %r", error)
            return {}
    used = list(taps.calls) if value.requires_grad else []
    others = torch.autograd.grad(value, [leaves[name] for name in used], allow_unused=True) if used else ()
    elsewhere = {name for name, other in zip(used, others, strict=True) if other is not None}
    alone = {name for name, calls in taps.calls.items() if calls == 1} - elsewhere - taps.overwritten()
    return {weight: layer for weight, layer in taps.layers.items() if {weight, layer.bias} <= alone | {None}}
