"""Recompute *derived buffers*, which depend only on the weights, such as the vectors of spectral normalisation.

Private training discards writes to buffers, and averaged vectors would not match the averaged weights. So these buffers
are recomputed whenever the weights have changed. No row is used, and no privacy is spent.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm

from fedbucket.networks.pytorch.user_task.generators import keep_generators, seed_generators

_MAX_ITERATIONS = 300  # if a power iteration needs more, its largest singular values are almost equal
_TOLERANCE = 1e-4  # change of a buffer in one iteration, relative to its norm


class _DerivedBuffers(NamedTuple):
    """The derived buffers of one weight.

    Attributes:
        path: the layer's name in the model.
        names: the buffers' names in the layer.
        update: runs one iteration that updates the buffers.
    """

    path: str
    layer: nn.Module
    names: list[str]
    update: Callable[[], object]


def list_derived_buffers(model: nn.Module) -> set[str]:
    """Return the names of the buffers that `refresh_buffers` recomputes."""
    names = set()
    for derived in _find_derived(model):
        prefix = f"{derived.path}." if derived.path else ""  # the model itself has an empty path
        names |= {prefix + name for name in derived.names}
    return names


def list_spectral_vectors(model: nn.Module) -> set[str]:
    """Return the names of spectral normalisation's vectors u and v.

    A weight file may omit them, because the power iteration recomputes them without their earlier values.
    """
    derived = list_derived_buffers(model)
    vectors = set()
    for name in derived:
        partner = name.removesuffix("_u") + "_v"
        if name.endswith("_u") and partner in derived:
            vectors |= {name, partner}
    return vectors


@torch.no_grad()
def refresh_buffers(model: nn.Module) -> None:
    """Recompute the buffers of all parametrisations, and of the older `torch.nn.utils.spectral_norm`."""
    for derived in _find_derived(model):
        with keep_generators():
            seed_generators(b"buffers")  # a fixed seed, in case a parametrisation draws random numbers
            _update_until_settled(derived)


def _update_until_settled(derived: _DerivedBuffers) -> None:
    """Update the buffers until they converge, at most `_MAX_ITERATIONS` times."""
    for _ in range(_MAX_ITERATIONS):
        before = [derived.layer.get_buffer(name).clone() for name in derived.names]
        derived.update()
        after = [derived.layer.get_buffer(name) for name in derived.names]
        if all(map(_has_settled, before, after, strict=True)):
            return


def _has_settled(before: Tensor, after: Tensor) -> bool:
    if before.shape != after.shape:
        return False
    is_moving = (after - before).norm() > _TOLERANCE * after.norm()  # false for NaN, which ends the iteration
    return not is_moving


def _find_derived(model: nn.Module) -> Iterator[_DerivedBuffers]:
    for path, layer in model.named_modules(remove_duplicate=False):
        if isinstance(layer, ParametrizationList):
            names = [name for name, buffer in layer.named_buffers() if buffer.is_floating_point()]
            if names:
                yield _DerivedBuffers(path, layer, names, partial(_call_in_training_mode, layer))
        for hook in _list_spectral_hooks(layer):
            names = [f"{hook.name}_u", f"{hook.name}_v"]
            yield _DerivedBuffers(path, layer, names, partial(_call_hook, hook, layer))


def _list_spectral_hooks(layer: nn.Module) -> list[SpectralNorm]:
    """Find a layer's spectral-norm hooks. All its dictionaries are searched, as torch's hook registry is private."""
    hooks = []
    for attribute in vars(layer).values():
        if isinstance(attribute, dict):
            hooks += [value for value in attribute.values() if isinstance(value, SpectralNorm)]
    return hooks


def _call_hook(hook: SpectralNorm, layer: nn.Module) -> None:
    setattr(layer, hook.name, hook.compute_weight(layer, do_power_iteration=True))


def _call_in_training_mode(parametrizations: nn.Module) -> None:
    """Compute a weight for its side effect: spectral normalisation updates its vectors only in training mode."""
    was_training = parametrizations.training
    parametrizations.train()
    parametrizations()
    parametrizations.train(was_training)
