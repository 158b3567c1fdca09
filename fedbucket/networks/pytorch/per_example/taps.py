"""The part of `layer_hooks.Taps` that the replacements of torch's fused layers call."""

from typing import Any, Protocol

from torch import Tensor


class LayerTaps(Protocol):
    """Records the calls of layers, for their per-example gradients. `Taps` documents each method."""

    def linear(self, inputs: Tensor, weight: Tensor, bias: Tensor | None = None, /) -> Tensor: ...

    def detach_parameters(self, weight: Tensor, bias: Tensor | None) -> tuple[Tensor, Tensor | None]: ...

    def tap(
        self, output: Tensor, weight: Tensor, bias: Tensor | None, layer_inputs: Tensor, gradient: Any
    ) -> Tensor: ...

    def record_input(self, weight: Tensor, layer_inputs: Tensor) -> None: ...
