"""Probes the installed build of torch for kernels in which a row's rounding depends on other rows of the batch.

Such a kernel *couples* rows. The privacy proof assumes that no kernel does (assumption (A) in
docs/specification/privacy-proofs.md). Builds without MKL have some: their `sin` and `cos` choose an algorithm for a
whole SIMD register by its largest element. `clipped_sum` then computes one example at a time.

The probe uses synthetic rows only, so its result reveals nothing about the data.
"""

import logging
from collections.abc import Callable, Collection
from functools import cache
from math import inf, nan

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

log = logging.getLogger(__name__)

_ROWS = 512
_WIDTH = 3  # narrow rows, so that every SIMD register holds elements of several rows
_MAGNITUDES = np.array([0.1, 1.0, 1.0, 4.0, 100.0])
_EXTREME_VALUES = (0.0, 1e-42, -1.0, 200.0, -1e5, 1e15, 1e30, inf, nan)  # 1e-42 is subnormal in float32
_ELEMENTWISE = (
    *("sin", "cos", "tan", "sinc", "asin", "acos", "atan", "sinh", "cosh", "tanh", "asinh", "acosh", "atanh"),
    *("exp", "exp2", "expm1", "log", "log2", "log10", "log1p", "logit", "sigmoid", "sqrt", "rsqrt", "reciprocal"),
    *("erf", "erfc", "erfinv", "lgamma", "digamma", "i0"),
)
_ACTIVATIONS = ("gelu", "silu", "mish", "elu", "selu", "celu", "softplus")

OPERATIONS: dict[str, Callable[[Tensor], Tensor]] = {
    **{name: getattr(torch, name) for name in _ELEMENTWISE},
    **{name: getattr(functional, name) for name in _ACTIVATIONS},
    "log_sigmoid": functional.logsigmoid,
    # The constants 1.7 and 0.7 below are arbitrary. They are not round, so that the results need rounding.
    "pow": lambda rows: rows.abs().pow(1.7),
    "atan2": lambda rows: rows.atan2(rows + 1),
    "softmax": lambda rows: rows.softmax(1),
    "log_softmax": lambda rows: rows.log_softmax(1),
    "layer_norm": lambda rows: functional.layer_norm(rows, (_WIDTH,)),
    "linear": lambda rows: functional.linear(rows, rows.new_full((_WIDTH, _WIDTH), 0.7).cumsum(1)),
}
"""The probed operations by torch's name: each maps rows, shape (n, width), to rows of the same shape."""

# These operations count as used by every model, because torch's layers, losses and derivatives call them
# internally, where the calls are not recorded for `needs_single_rows`.
_ALWAYS_USED = {"exp", "log", "log1p", "sqrt", "sigmoid", "tanh", "softmax", "log_softmax", "layer_norm", "linear"}


def needs_single_rows(model: nn.Module, functions: Collection[str], device: torch.device) -> bool:
    """Return whether a model must be computed one example at a time, because a kernel that it uses couples rows.

    Args:
        functions: the names of the torch functions that the model and its loss called.
    """
    # Map variants such as "sin_", "__pow__" and "special_erf" to the names in `OPERATIONS`.
    used = _ALWAYS_USED | {name.strip("_").removeprefix("special_") for name in functions}
    # TorchScript hides its calls, so such a model may use any operation.
    is_opaque = any(isinstance(layer, torch.jit.ScriptModule) for layer in model.modules())
    possible_operations = [name for name in OPERATIONS if is_opaque or name in used]
    return any(couples_rows(name, device) for name in possible_operations)


@cache
def couples_rows(name: str, device: torch.device) -> bool:
    """Return whether one row can change any bit of another row's result or gradient in the operation; warn if so."""
    dtypes = [torch.float32]
    if device.type != "mps":  # Apple's GPUs have no float64
        dtypes.append(torch.float64)
    is_coupled = any(_depends_on_other_rows(OPERATIONS[name], dtype, device) for dtype in dtypes)
    if is_coupled:
        log.warning(
            "In this build of torch (%s, %s), the rounding of %s depends on other rows of the batch. To keep the "
            "privacy guarantee, examples are computed one at a time, which is slower.",
            torch.__version__,
            device,
            name,
        )
    return is_coupled


def _depends_on_other_rows(operation: Callable[[Tensor], Tensor], dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether the even rows' results change when the odd rows are replaced by extreme values."""
    shape = (len(_EXTREME_VALUES), _ROWS, _WIDTH)  # one group of rows for each extreme value
    indices = np.arange(np.prod(shape)).reshape(shape)
    rows = np.sin(indices) * _MAGNITUDES[indices % len(_MAGNITUDES)]  # irregular values
    even = slice(0, None, 2)
    odd = slice(1, None, 2)
    perturbed_rows = rows.copy()
    for group, extreme_value in enumerate(_EXTREME_VALUES):
        perturbed_rows[group, odd] = extreme_value

    original = _apply(operation, torch.tensor(rows, dtype=dtype, device=device)).cpu().numpy()
    perturbed = _apply(operation, torch.tensor(perturbed_rows, dtype=dtype, device=device)).cpu().numpy()
    return not np.array_equal(original[..., even, :], perturbed[..., even, :], equal_nan=True)


def _apply(operation: Callable[[Tensor], Tensor], groups: Tensor) -> Tensor:
    """Run all groups as one batch. Return the results and a gradient, stacked: shape (2, groups, rows, width)."""
    rows = groups.reshape(-1, _WIDTH).requires_grad_()
    with torch.enable_grad():
        results = operation(rows)
        # Weight the columns unequally, because the plain sum of a softmax or a layer norm has a zero gradient.
        weighted = (results * torch.arange(1, _WIDTH + 1, device=rows.device)).sum()
    (gradient,) = torch.autograd.grad(weighted, rows)
    return torch.stack([results.detach(), gradient]).reshape(2, *groups.shape)
