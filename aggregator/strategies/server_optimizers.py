"""Server optimizers, which step along the pseudo-gradient Δ = (mean of the updates) − (global model).

Reddi, Charles, Zaheer, Garrett, Rush, Konečný, Kumar, McMahan, "Adaptive Federated Optimization" (ICLR 2021), algorithm
2, which has no bias correction and starts from m = 0 and v = τ²:

    m ← β₁m + (1 − β₁)Δ        x ← x + η·m / (√v + τ)

FedAdagrad, FedAdam and FedYogi differ in how v follows Δ², and each has its own module.

All arithmetic is element-wise in float64. The state is a weight file with the model's floating-point tensors under the
same names, and an extra last dimension for m and, if there is one, v. It is stored in float32, or in float64 where the
model is.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from fedbucket.aggregator.strategies.stripes import Values, in_order
from fedbucket.protocol.public import read_buffers
from fedbucket.protocol.settings import FedAdagrad, FedAdaptive
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import Piece, WeightFile, read_all

Moments = NDArray[np.float64]  # elements × 1 (m) or elements × 2 (m, v)


@dataclass(frozen=True)
class Optimizer:
    """One round's step.

    Attributes:
        learning_rate: η, the server's learning rate.
        first: the initial moments of an element: m, and v if there is one.
        advance: (moments, Δ) → the moments after the step, and its direction.
        model: the round's global model.
        before: the state after the last non-void round; None for the first step.
    """

    learning_rate: float
    first: Sequence[float]
    advance: Callable[[Moments, Values], tuple[Moments, Values]]
    model: WeightFile
    before: WeightFile | None

    def header(self, metadata: Mapping[str, str]) -> bytes:
        """Return the header of the state file, with the tensors in the model's order."""
        shapes = {
            tensor.name: (_kept_dtype(tensor.dtype), (*tensor.shape, self._moments))
            for tensor in in_order(self.model)
            if tensor.floating
        }
        return layout.encode_header(shapes, metadata, list(shapes))

    def step(self, pieces: Sequence[Piece], old: Values, mean: Values) -> tuple[Values, bytes]:
        """Return the new values of `pieces`, and the bytes of the state after the step."""
        with np.errstate(over="ignore"):
            moments, direction = self.advance(self._read(pieces), mean - old)
            new = old + self.learning_rate * direction
        if self._buffers:  # momentum would take a batch norm's variance below 0
            is_buffer = np.repeat([piece.name in self._buffers for piece in pieces], [piece.count for piece in pieces])
            new[is_buffer], moments[is_buffer] = mean[is_buffer], self.first
        dtype = self.model.layout.tensors[pieces[0].name].dtype  # all pieces of a stripe have one dtype
        kept = _kept_dtype(dtype)
        return _finite(new, dtype), layout.encode(kept, _finite(moments, kept).ravel()).tobytes()

    def _read(self, pieces: Sequence[Piece]) -> Moments:
        if self.before is None:
            return np.tile(self.first, (sum(piece.count for piece in pieces), 1))
        each = self._moments
        wide = [Piece(piece.name, piece.start * each, piece.count * each) for piece in pieces]
        return read_all(self.before, wide).reshape(-1, each)

    @cached_property
    def _buffers(self) -> frozenset[str]:
        return read_buffers(self.model)

    @property
    def _moments(self) -> int:
        return len(self.first)


def adaptive(
    strategy: FedAdaptive | FedAdagrad,
    second: Callable[[Values, Values], Values],
    model: WeightFile,
    before: WeightFile | None,
) -> Optimizer:
    """Return an optimizer with adaptive steps.

    Args:
        second: (v, Δ²) → v after the step.
    """

    def advance(moments: Moments, delta: Values) -> tuple[Moments, Values]:
        after = np.empty_like(moments)
        after[:, 0] = strategy.beta_1 * moments[:, 0] + (1 - strategy.beta_1) * delta
        after[:, 1] = second(moments[:, 1], delta * delta)
        return after, after[:, 0] / (np.sqrt(after[:, 1]) + strategy.tau)

    return Optimizer(strategy.learning_rate, (0.0, strategy.tau * strategy.tau), advance, model, before)


def _finite(values: NDArray[np.float64], dtype: str) -> NDArray[np.float64]:
    # A step may leave the dtype's range, and an infinite weight would make all further training impossible.
    return np.clip(values, -layout.LARGEST[dtype], layout.LARGEST[dtype], out=values)


def _kept_dtype(dtype: str) -> str:
    return "F64" if dtype == "F64" else "F32"
