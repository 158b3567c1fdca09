"""Buffers that depend on the weights alone, such as the vectors of spectral normalisation.

Private training discards writes to buffers, and an average of vectors does not fit an average of weights. So they are
recomputed whenever the weights have changed. No row is used, and no privacy is spent.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm

from fedbucket.learners.neural.generators import keep_generators, seed_generators

_MOST_ITERATIONS = 300  # if a power iteration needs more, its largest singular values are almost equal
_SETTLED = 1e-4  # change of a buffer in one iteration, relative to its norm


class _Derived(NamedTuple):
    """The buffers of one weight, by name in their layer, and one iteration that updates them."""

    path: str
    layer: nn.Module
    names: list[str]
    update: Callable[[], object]


def list_derived_buffers(model: nn.Module) -> set[str]:
    """Return the names of the buffers that `refresh_buffers` recomputes."""
    return {f"{each.path}.{name}".lstrip(".") for each in _find_derived(model) for name in each.names}


def list_spectral_vectors(model: nn.Module) -> set[str]:
    """Return the derived buffers that a weight file may lack, because their earlier values do not matter."""
    derived = list_derived_buffers(model)
    stems = {name[:-2] for name in derived if name.endswith("_u") and f"{name[:-2]}_v" in derived}
    return {stem + ending for stem in stems for ending in ("_u", "_v")}


@torch.no_grad()
def refresh_buffers(model: nn.Module) -> None:
    """Recompute the buffers of all parametrisations, and of the older `torch.nn.utils.spectral_norm`."""
    for derived in _find_derived(model):
        with keep_generators():
            seed_generators(b"buffers")
            _iterate(derived)


def _iterate(derived: _Derived) -> None:
    for _ in range(_MOST_ITERATIONS):
        before = [derived.layer.get_buffer(name).clone() for name in derived.names]
        derived.update()
        if all(map(_has_settled, before, map(derived.layer.get_buffer, derived.names))):
            return


def _has_settled(before: Tensor, after: Tensor) -> bool:
    return before.shape == after.shape and not (after - before).norm() > _SETTLED * after.norm()


def _find_derived(model: nn.Module) -> Iterator[_Derived]:
    for path, layer in model.named_modules(remove_duplicate=False):
        if isinstance(layer, ParametrizationList):
            names = [name for name, each in layer.named_buffers() if each.is_floating_point()]
            if names:
                yield _Derived(path, layer, names, partial(_call_in_training_mode, layer))
        registries = (each for each in vars(layer).values() if isinstance(each, dict))
        for hook in [each for registry in registries for each in registry.values() if isinstance(each, SpectralNorm)]:
            yield _Derived(path, layer, [f"{hook.name}_u", f"{hook.name}_v"], partial(_call_hook, hook, layer))


def _call_hook(hook: SpectralNorm, layer: nn.Module) -> None:
    setattr(layer, hook.name, hook.compute_weight(layer, do_power_iteration=True))


def _call_in_training_mode(parametrizations: nn.Module) -> None:
    was_training = parametrizations.training
    parametrizations.train()()
    parametrizations.train(was_training)
