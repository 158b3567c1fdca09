"""Record the inputs and output gradients of common layers, instead of differentiating their weights.

A weight's gradient follows from the layer's input and from δ, the gradient of its output (see `gradients`). δ is
obtained as the gradient of a *tap*, which is a tensor of zeros added to the output. A layer with a tap is *tapped*.

`clipped_sum` calls `find_layers` once to choose the layers to tap, and runs each forward pass in `per_example_mode`.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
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

from fedbucket.networks.pytorch.data.structures import call_arguments
from fedbucket.networks.pytorch.per_example.attention import multi_head_attention
from fedbucket.networks.pytorch.per_example.gradients import (
    Gradient,
    Product,
    convolution_gradient,
    embedding_gradient,
    linear_gradient,
)
from fedbucket.networks.pytorch.per_example.group_norm import group_norm
from fedbucket.networks.pytorch.per_example.gru import gru
from fedbucket.networks.pytorch.per_example.lstm import lstm
from fedbucket.networks.pytorch.per_example.non_raising import ValueGuard, guard_values
from fedbucket.networks.pytorch.per_example.patches import MIN_PATCHES, cut_patches, cut_segments, put_channels_last
from fedbucket.networks.pytorch.per_example.supported_layers import check_call_independence, explain_vmap_error
from fedbucket.networks.pytorch.per_example.view_copies import ViewCopies
from fedbucket.networks.pytorch.torch_internals import count_writes, find_tensor_registries, pretend_to_compile
from fedbucket.networks.pytorch.user_task.script_modes import default_to_device_of
from fedbucket.protocol.errors import TaskError

log = logging.getLogger(__name__)

Loss = Callable[[Any, Any], Tensor]

_AUTOCAST_DEVICES = ("cpu", "cuda")
# `vmap` can batch the backward pass of these functions only with create_graph=True.
_NEED_GRAPH = {"mish", "_weight_norm", "cumprod"}


@dataclass(frozen=True)
class Layer:
    """A layer that is tapped.

    Attributes:
        bias: the name of the layer's bias; None if it has no trained bias.
        shape: the shape of the layer's output for one example, and so of its tap.
        gradient: (weight name, bias name, inputs, δ) → the gradient. The tensors have the examples on the first axis.
    """

    bias: str | None
    shape: Size
    gradient: Callable[[str, str | None, Tensor, Tensor], Gradient | Product]


class Taps(TorchFunctionMode):
    """While this mode is active, supported layers use detached parameters, and get a tap on their output.

    This applies only to *watched* parameters, which are those given to the constructor. The taps come from `adding`.
    Without them, as in `find_layers`, the layers' calls are only recorded.

    Attributes:
        layer_inputs: each layer's input, by the name of its weight.
        layers: the tapped layers, by the name of their weight.
        calls: how often a tapped layer used each weight and bias.
        functions: the names of all torch functions that were called.
        view_copies: the tensors that were copied so that `view` succeeds.
    """

    def __init__(self, names: Mapping[int, str], *, copies_views: bool = False) -> None:
        """Watch the parameters in `names`, which maps each parameter's id() to its name.

        Args:
            copies_views: whether `view` may copy. A pass that computes gradients needs that, and no other supports it.
        """
        super().__init__()
        self._names = names
        self._zeros: Mapping[str, Tensor] = {}
        self._replacements: dict[Callable[..., Any], Callable[..., Any]] = {
            functional.linear: self.linear,
            functional.conv1d: self._conv1d,
            functional.conv2d: self._conv2d,
            functional.embedding: self._embedding,
            functional.cross_entropy: _cross_entropy,
            functional.one_hot: _one_hot,
            functional.group_norm: group_norm,
            torch.group_norm: group_norm,
            functional.multi_head_attention_forward: partial(multi_head_attention, self),
            torch.gru: partial(gru, self),
            torch.lstm: partial(lstm, self),
        }
        self.view_copies = ViewCopies()
        if copies_views:
            self._replacements |= {Tensor.view: self.view_copies.view, Tensor.view_as: self.view_copies.view_as}
        # For each entry of `layer_inputs`, torch's count of in-place writes when it was recorded; None if unknown.
        self._write_counts: dict[str, int | None] = {}
        self.layer_inputs: dict[str, Tensor] = {}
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
        """Handle one call of a torch function; raises UnsupportedModel if the privacy proof does not cover the call."""
        check_call_independence(function, args, kwargs or {})
        name = getattr(function, "__name__", "")
        self.functions.add(name)
        implementation: Callable[..., Any] = self._replacements.get(function) or function
        for device_type in _AUTOCAST_DEVICES:
            if torch.is_autocast_enabled(device_type):  # `vmap` has no autocast, so the model keeps its own precision
                torch.set_autocast_enabled(device_type, enabled=False)
        try:
            result = implementation(*args, **(kwargs or {}))
        except Exception as error:
            error.add_note(f"torch's {name}")  # for `obstacles.describe_error`
            raise
        self.view_copies.synchronise()
        return result

    def detach_parameters(self, weight: Tensor, bias: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Return a layer's weight and bias, detached from autograd if they are watched."""
        if id(weight) not in self._names:
            return weight, bias
        if bias is not None and id(bias) in self._names:
            bias = bias.detach()
        return weight.detach(), bias

    def tap(self, output: Tensor, weight: Tensor, bias: Tensor | None, layer_inputs: Tensor, gradient: Any) -> Tensor:
        """Record a layer's input and its `Layer.gradient`, and return its output with the tap added."""
        zeros = self._record_call(output.shape, weight, bias, layer_inputs, gradient)
        return output if zeros is None else output + zeros

    def _record_call(
        self, shape: Size, weight: Tensor, bias: Tensor | None, layer_inputs: Tensor, gradient: Any
    ) -> Tensor | None:
        """Record a layer's call, and return its tap if it has one."""
        name = self._names.get(id(weight))
        if name is None:
            return None
        self.record_input(weight, layer_inputs)
        bias_name = self._names.get(id(bias))
        self.layers[name] = Layer(bias_name, shape, gradient)
        self.calls[name] += 1
        if bias_name:
            self.calls[bias_name] += 1

        zeros = self._zeros.get(name)
        if zeros is not None and zeros.shape != shape:
            # The tap no longer fits the output. Count an extra call, because `clipped_sum` repeats the pass without
            # taps unless each tapped layer was called exactly once.
            self.calls[name] += 1
            return None
        return zeros

    def record_input(self, weight: Tensor, layer_inputs: Tensor) -> None:
        """Record the input of the layer with this weight.

        A later call replaces the record. An LSTM needs that: it adds its tap before it computes its recurrent inputs.
        """
        name = self._names.get(id(weight))
        if name is not None:
            self.layer_inputs[name] = layer_inputs
            self._write_counts[name] = count_writes(layer_inputs)

    def overwritten(self) -> set[str]:
        """Return the names of the weights whose recorded input the model may since have changed in place."""
        names = set()
        for name, write_count in self._write_counts.items():
            if write_count is None or count_writes(self.layer_inputs[name]) != write_count:
                names.add(name)
        return names

    def linear(self, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:  # noqa: A002 - torch's name
        """Compute `torch.nn.functional.linear`, with a tap if it has a matrix and at most one bias per output."""
        if weight.ndim != 2 or (bias is not None and bias.shape != weight.shape[:1]):
            return functional.linear(input, weight, bias)
        if bias is not None and id(weight) in self._names and id(bias) in self._names:
            return self._linear_without_copies(input, weight, bias)
        output = functional.linear(input, *self.detach_parameters(weight, bias))
        return self.tap(output, weight, bias, input, linear_gradient)

    def _linear_without_copies(self, inputs: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        """Compute `linear` for a watched weight matrix and a watched bias vector.

        The bias and the tap are the same for all examples. Adding them to each other first, and then to the output in
        place, saves two copies of the output.
        """
        leading_shape = inputs.shape[:-1]
        vectors = inputs.reshape(leading_shape.numel(), inputs.shape[-1])
        output_shape = Size((len(vectors), len(weight)))
        zeros = self._record_call(output_shape, weight, bias, inputs, linear_gradient)
        offset = bias.detach()
        if zeros is not None:
            offset = offset + zeros
        output = (vectors @ weight.detach().T).add_(offset)
        if inputs.ndim == 2:
            return output
        return output.view(*leading_shape, len(weight))

    def _conv1d(
        self,
        input: Tensor,  # noqa: A002 - torch's name
        weight: Tensor,
        bias: Tensor | None = None,
        stride: int | tuple[int, ...] = 1,
        padding: int | tuple[int, ...] | str = 0,
        dilation: int | tuple[int, ...] = 1,
        groups: int = 1,
    ) -> Tensor:
        """Compute `torch.nn.functional.conv1d`, with a tap if the convolution is supported.

        The signals are then convolved as images of one row, because only images can have their channels last.
        """
        if id(weight) not in self._names or isinstance(padding, str) or groups != 1 or input.ndim != 3:
            return functional.conv1d(input, weight, bias, stride, padding, dilation, groups)
        kernel, offset = self.detach_parameters(weight, bias)
        sides = (1, _one_side(stride)), (0, _one_side(padding)), (1, _one_side(dilation))
        images = functional.conv2d(input.unsqueeze(2), put_channels_last(kernel.unsqueeze(2)), offset, *sides)
        extract_patches = partial(cut_segments, weight.shape[2], *sides)
        gradient = partial(convolution_gradient, extract_patches, weight.shape[1:].numel(), channels_last=True)
        return self.tap(images.squeeze(2), weight, bias, input, gradient)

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
        """Compute `torch.nn.functional.conv2d`, with a tap if the convolution is supported."""
        if isinstance(padding, str) or groups != 1 or input.ndim != 4:  # `unfold` cannot express these convolutions
            return functional.conv2d(input, weight, bias, stride, padding, dilation, groups)
        output = functional.conv2d(input, *self.detach_parameters(weight, bias), stride, padding, dilation)
        # On a GPU, `unfold` starts a kernel for each image.
        channels_last = not output.is_cpu or output.shape[2:].numel() >= MIN_PATCHES
        unfold: Callable[..., Tensor] = cut_patches if channels_last else functional.unfold
        extract_patches = partial(
            unfold, kernel_size=weight.shape[2:], stride=stride, padding=padding, dilation=dilation
        )
        gradient = partial(convolution_gradient, extract_patches, weight.shape[1:].numel(), channels_last=channels_last)
        return self.tap(output, weight, bias, input, gradient)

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
        """Compute `torch.nn.functional.embedding`, with a tap. `check_call_independence` has ruled out `max_norm`."""
        if scale_grad_by_freq:  # `embedding_gradient` does not compute this gradient
            return functional.embedding(input, weight, padding_idx, scale_grad_by_freq=True)
        table, _ = self.detach_parameters(weight, bias=None)
        output = functional.embedding(input, table, padding_idx)
        padding_row = None
        if padding_idx is not None:
            padding_row = padding_idx % len(weight)  # a negative index counts from the end
        gradient = partial(embedding_gradient, padding_row)
        return self.tap(output, weight, bias=None, layer_inputs=input, gradient=gradient)


def _one_side(length: int | Sequence[int]) -> int:
    return length[0] if isinstance(length, Sequence) else length


def _cross_entropy(input: Tensor, target: Tensor, *args: Any, **kwargs: Any) -> Tensor:  # noqa: A002 - torch's name
    """Compute `cross_entropy`, without the batch axis if there is a single example.

    This only saves time: to check that axis, torch would import a symbolic algebra library.
    """
    is_mean = not args and kwargs.get("reduction", "mean") == "mean"
    is_single_example = input.ndim == 2 and input.shape[0] == 1 and target.shape == (1,)
    if is_mean and is_single_example:
        return functional.cross_entropy(input[0], target[0], **kwargs)
    return functional.cross_entropy(input, target, *args, **kwargs)


def _one_hot(input: Tensor, num_classes: int = -1) -> Tensor:  # noqa: A002 - torch's name
    """Compute `one_hot` without branching on values, which torch's own implementation does."""
    if num_classes < 0:  # the number of classes would depend on the example, which `vmap` refuses
        return functional.one_hot(input)
    classes = torch.arange(num_classes, device=input.device)
    return (input[..., None] == classes).long()


@contextmanager
def per_example_mode(taps: Taps) -> Iterator[ValueGuard]:
    """Set up a forward pass under `vmap` and `taps`; raises UnsupportedModel if the model cannot run that way.

    The model is told that torch is compiling, so that it avoids branching on values where it can. Hugging Face models
    would otherwise inspect their attention masks.
    """
    try:
        with (
            pretend_to_compile(),
            taps,
            guard_values() as guard,  # an error that only one example causes would reveal that example
            sdpa_kernel(SDPBackend.MATH),  # the only attention kernel that vmap can batch
        ):
            yield guard
    except RuntimeError as error:
        explain_vmap_error(error)
        raise
    except TaskError as error:  # raised by the task's loss
        if isinstance(error.__cause__, RuntimeError):
            explain_vmap_error(error.__cause__)
        raise
    finally:
        taps.view_copies.clear()


def call_with_parameters(model: nn.Module, parameters: Mapping[str, Tensor], x: Any) -> Any:
    """Return `model(x)` with these `parameters`. The model gets copies of its buffers, so `x` cannot change them."""
    buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
    registries = []  # the dicts in which each layer keeps its parameters and buffers
    for layer in model.modules():
        if not isinstance(layer, torch.jit.ScriptModule):
            registries += find_tensor_registries(layer)
    originals = [registry.copy() for registry in registries]

    try:
        with default_to_device_of(model.parameters()):
            return functional_call(model, {**buffers, **parameters}, *call_arguments(model, x))
    finally:  # `functional_call` does not restore a buffer that was None, nor the tensors of a layer with two names
        for registry, original in zip(registries, originals, strict=True):
            registry.clear()
            registry.update(original)


def find_layers(model: nn.Module, loss: Loss, parameters: Mapping[str, Tensor], x: Any, y: Any) -> dict[str, Layer]:
    """Return the layers that are called exactly once and share no parameter, by the name of their weight.

    A trial on one example finds them. In the trial the layers use detached parameters, so a gradient that still reaches
    a parameter shows that the model also uses it elsewhere.

    Args:
        model: any module.
        loss: loss(output, target) of a batch.
        parameters: the parameters to train, by name.
        x: a synthetic example, shape (1, …). It must not be a real one, because a model may store its inputs.
        y: its target, shape (1, …).
    """
    leaves = {name: parameter.detach().requires_grad_() for name, parameter in parameters.items()}
    taps = Taps({id(leaf): name for name, leaf in leaves.items()}, copies_views=True)
    with torch.enable_grad():
        try:
            with per_example_mode(taps):
                trial_loss = loss(call_with_parameters(model, leaves, x), y)
        except Exception as error:  # noqa: BLE001 - what fails on a made-up example need not fail on real ones
            log.debug("the model fails on zeros, so no layer is tapped: %r", error)
            return {}

    called_once = {name for name, calls in taps.calls.items() if calls == 1}
    used_elsewhere = _find_leaves_with_gradient(trial_loss, {name: leaves[name] for name in taps.calls})
    tappable = called_once - used_elsewhere - taps.overwritten()
    layers = {}
    for name, layer in taps.layers.items():
        is_bias_tappable = layer.bias is None or layer.bias in tappable
        if name in tappable and is_bias_tappable:
            layers[name] = layer
    return layers


def _find_leaves_with_gradient(loss: Tensor, leaves: Mapping[str, Tensor]) -> set[str]:
    """Return the names of the leaves that the gradient of `loss` reaches."""
    if not loss.requires_grad or not leaves:
        return set()
    gradients = torch.autograd.grad(loss, list(leaves.values()), allow_unused=True)
    return {name for name, gradient in zip(leaves, gradients, strict=True) if gradient is not None}
