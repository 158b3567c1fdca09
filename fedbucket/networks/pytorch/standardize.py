"""`fedbucket.Standardize`: the layer that lets a model train on inputs in their own units."""

import logging
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedbucket.protocol.errors import FeatureCountError
from fedbucket.protocol.scales import LIMIT, STATUS, Status

log = logging.getLogger(__name__)

FOLLOWS_TRAINED_LAYER = (
    "Standardize follows a trained layer, whose outputs change during training: put it before all trained layers"
)
_UNFITTED = (
    "warning: Standardize has not been fitted, so it only limits its inputs to ±6. A study or fedbucket.simulate fits "
    "it. To train the model yourself, give the layer centre= and scale="
)


class ColumnScales(nn.Module):
    """A centre and a scale for each column on the axis `dim`, which a study fits (`protocol.scales`)."""

    centre: Tensor
    scale: Tensor

    def __init__(self, features: int, dim: int) -> None:
        super().__init__()
        self.features = features
        self.dim = dim
        self.register_buffer("centre", torch.zeros(features))
        self.register_buffer("scale", torch.ones(features))
        self.register_buffer(STATUS, torch.full((features,), float(Status.UNFITTED)))

    def needs_fitting(self) -> bool:
        """Return whether a column has neither public nor fitted values."""
        return bool((self.get_buffer(STATUS) == Status.UNFITTED).any())

    def has_columns(self, inputs: Tensor) -> bool:
        """Return whether a tensor has the layer's columns. An exporter's symbolic sizes count as right."""
        if not -inputs.ndim <= self.dim < inputs.ndim:
            return False
        width = inputs.shape[self.dim]
        return not isinstance(width, int) or width == self.features

    def forward(self, inputs: Tensor) -> Tensor:
        columns = inputs.transpose(self.dim, -1)
        scaled = ((columns - self.centre) / self.scale).to(self.centre.dtype)
        return scaled.nan_to_num(nan=0.0).clamp(-LIMIT, LIMIT).transpose(self.dim, -1)

    def extra_repr(self) -> str:
        return f"{self.features}, dim={self.dim}"


class Standardize(ColumnScales):
    """A PyTorch layer that centres and scales raw inputs. The study fits it in its first rounds, within its ε.

    A study scales an untrained model's inputs by itself. Add this layer to give public values, to choose the columns,
    or to train by local epochs. It computes (input − centre) / scale, limits the result to ±6, and reads NaN as the
    centre. A model may have one such layer, before any trained layer. Its buffers are part of the global model.

    Args:
        features: the number of columns or channels.
        dim: their axis in a batch. Use 1 for the channels of images.
        centre, scale: public values, which the study keeps. Give both, as one number for all features, a sequence with
            one per feature, or a dict by feature index. The study fits the features that are left out, None or NaN.

    Example:
        model = nn.Sequential(fedbucket.Standardize(12), nn.Linear(12, 32), nn.ReLU(), nn.Linear(32, 1))
    """

    centre: Tensor
    scale: Tensor

    def __init__(self, features: int, dim: int = -1, *, centre: Any = None, scale: Any = None) -> None:
        if not isinstance(features, int | np.integer) or features < 1:
            raise ValueError(f"Standardize: expected a number of features of at least 1, got {features!r}")
        if dim == 0:
            raise ValueError("Standardize: axis 0 holds the examples, so expected dim=-1, or dim=1 for channels")
        super().__init__(int(features), dim)
        self.warns_if_unfitted = True  # False in the copies that fedbucket trains

        centres = _read_constants("centre", centre, self.features)
        scales = _read_constants("scale", scale, self.features)
        is_public = ~centres.isnan()
        if not torch.equal(is_public, ~scales.isnan()):
            raise ValueError("Standardize: expected `centre` and `scale` for the same features: give both, or neither")
        if centres.isinf().any() or scales.isinf().any() or (scales <= 0).any():
            raise ValueError("Standardize: expected finite centres, and finite scales above 0")
        status = torch.where(is_public, float(Status.PUBLIC), float(Status.UNFITTED))
        self.register_buffer("centre", centres.nan_to_num(0.0))
        self.register_buffer("scale", scales.nan_to_num(1.0))
        self.register_buffer(STATUS, status)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.warns_if_unfitted and not torch.compiler.is_compiling() and not torch.onnx.is_in_onnx_export():
            self._warn_if_unfitted()
        width = inputs.shape[self.dim]
        if isinstance(width, int) and width != self.features:  # an exporter traces the model with symbolic sizes
            raise FeatureCountError(f"Standardize: expected {self.features} features on axis {self.dim}, got {width}")
        return super().forward(inputs)

    def _warn_if_unfitted(self) -> None:
        self.warns_if_unfitted = False
        if self.needs_fitting():
            log.warning(_UNFITTED)


def find_standardize(module: nn.Module) -> Standardize | None:
    """Return a model's `Standardize` layer, if it has one."""
    return next((layer for layer in module.modules() if isinstance(layer, Standardize)), None)


def find_input_scales(module: nn.Module) -> ColumnScales | None:
    """Return the first scaling layer of a loaded model, whether the user or the study has added it."""
    return next((layer for layer in module.modules() if isinstance(layer, ColumnScales)), None)


def follows_trained_layer(module: nn.Module) -> bool:
    """Return whether a `Sequential` has an unfitted `Standardize` after a trained layer. Other models need a trial."""
    for sequence in module.modules():
        if type(sequence) is not nn.Sequential:
            continue
        is_after_trained = False
        for part in sequence:
            layer = find_standardize(part)
            if is_after_trained and layer is not None and layer.needs_fitting():
                return True
            is_after_trained |= any(weight.requires_grad for weight in part.parameters())
    return False


def _read_constants(name: str, given: Any, features: int) -> Tensor:
    """Return one value per feature, with NaN where none is given."""
    values = np.full(features, np.nan)
    try:
        if isinstance(given, Mapping):
            values[list(given)] = list(given.values())
        else:
            values[:] = given.tolist() if isinstance(given, Tensor) else given
    except (IndexError, TypeError, ValueError) as error:
        expected = f"one number, {features} numbers, or a dict with indices from 0 to {features - 1}"
        raise ValueError(f"Standardize: for `{name}`, expected {expected}") from error
    return torch.from_numpy(values).to(torch.get_default_dtype())
