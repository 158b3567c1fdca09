"""Choose the sites' learning rates for local epochs without noise (`train.auto_rates`). No data enter the choice.

Adam moves each weight by about its rate per step, so T noisy steps move it by about rate·√T. A layer with n inputs has
weights of about 1/√n. The rate is therefore proportional to 1/√(nT), with the n of the model's wide layers. For a
low-rank adapter, n is the width of the layer that it adapts, and not its rank.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np

from fedbucket.networks.tasks.adapters import find_adapter_widths
from fedbucket.networks.tasks.pretrained import Weights, find_pretrained
from fedbucket.networks.tasks.site_steps import plan_site_steps
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.train import DEFAULT_LOCAL_RATE
from fedbucket.protocol.tuning_record import TensorRates
from fedbucket.wording import format_compact, series

_FRESH_FACTOR = 2.5
_ADAPTER_FACTOR = 1.25  # also for a new head beside the adapter
_PRETRAINED_FACTOR = 0.08
_RELATIVE_FACTOR = 0.24
# Fewer steps than these get no higher rate, which would be unstable.
_MIN_FRESH_STEPS = 40
_MIN_HEAD_STEPS = 160  # for an adapter that is trained together with a new head
_MIN_PRETRAINED_STEPS = 400
_MIN_RELATIVE_STEPS = 64
_DAMPED_SHARE = 0.25  # of the rounds
_DAMPING = 1 / 3  # relative to the first rate
_MIN_INPUTS = 4
_WIDE_SHARE = 0.75  # of the weights lie in layers with at most n inputs


def chooses_local_rates(settings: FederationSettings) -> bool:
    """Return whether `train.auto_rates` applies. Another rate or optimizer, or differential privacy, turns it off."""
    train = settings.train
    is_default = train.optimizer == "adamw" and train.learning_rate == DEFAULT_LOCAL_RATE
    return train.auto_rates and is_default and not settings.uses_dp and not settings.has_growing_rates


def may_share_moments(settings: FederationSettings) -> bool:
    """Return whether an untrained classifier shares second moments, or did so under the retired `shared_moments`."""
    if not chooses_local_rates(settings):
        return False
    if settings.train.moment_weights:
        return allows_moment_weights(settings)
    return settings.train.shared_moments


def choose_local_rates(settings: FederationSettings, trained: Weights) -> TensorRates:
    """Return the first rate of each trained tensor: one for all fresh tensors, and one for all pretrained ones."""
    adapter_widths = find_adapter_widths(trained)
    shapes = {name: array.shape for name, array in trained.items() if name not in adapter_widths}
    pretrained = find_pretrained_beside_adapters(settings, trained)
    pretrained_shapes = [shapes[name] for name in pretrained]
    fresh_shapes = [shape for name, shape in shapes.items() if name not in pretrained]
    has_adapter_and_head = bool(adapter_widths) and any(len(shape) > 1 for shape in fresh_shapes)
    fresh_shapes += [(width, width) for width in adapter_widths.values() if width]

    steps = _count_steps(settings)
    fresh_factor = _ADAPTER_FACTOR if adapter_widths else _FRESH_FACTOR
    min_steps = _MIN_HEAD_STEPS if has_adapter_and_head else _MIN_FRESH_STEPS
    fresh_rate = _choose_rate(fresh_factor, fresh_shapes, max(min_steps, steps))
    pretrained_rate = _choose_rate(_PRETRAINED_FACTOR, pretrained_shapes, max(_MIN_PRETRAINED_STEPS, steps))
    rates = {name: fresh_rate for name in trained if name not in pretrained}
    rates |= dict.fromkeys(pretrained, pretrained_rate)
    is_untrained = not pretrained and not adapter_widths
    shared_moments = is_untrained and (settings.train.shared_moments or settings.train.moment_weights)
    return TensorRates(rates=rates, pretrained=tuple(pretrained), shared_moments=shared_moments)


def choose_relative_rate(settings: FederationSettings) -> float:
    """Return the first rate of a layer before pretrained batch normalisation, as a share of its weights' size."""
    return _RELATIVE_FACTOR / math.sqrt(max(_MIN_RELATIVE_STEPS, _count_steps(settings)))


def find_pretrained_beside_adapters(settings: FederationSettings, trained: Weights) -> list[str]:
    """Return the names of the pretrained tensors. An adapter is none, even if it has already been trained."""
    adapters = find_adapter_widths(trained)
    others = {name: array for name, array in trained.items() if name not in adapters}
    return find_pretrained(others, settings.strategy.pretrained)


def _choose_rate(factor: float, shapes: Sequence[tuple[int, ...]], steps: float) -> float:
    rate = factor / math.sqrt(_count_wide_inputs(shapes) * steps)
    return float(f"{rate:.2g}")


def choose_damping(settings: FederationSettings, round_: int) -> float:
    """Return what a round adds to Adam's ε, for a tensor whose first rate is `train.learning_rate`.

    Each round's new Adam shortens large gradients, as clipping would, so it predicts rare events too low. With a large
    ε, the steps of the last rounds are nearly proportional to the gradients, which corrects most of that bias.
    A study with moment weights corrects it in every round, and does not use this.
    """
    is_late = round_ >= (1 - _DAMPED_SHARE) * settings.rounds
    if is_late and chooses_local_rates(settings):
        return _DAMPING * settings.train.learning_rate
    return 0.0


def group_rates(rates: TensorRates) -> dict[str, float]:
    """Return the rate of the "new" and of the "pretrained" weights, for those that the model has."""
    return {"pretrained" if name in rates.pretrained else "new": rate for name, rate in rates.rates.items()}


def describe_rates(rates: Mapping[str, float]) -> str:
    """Return the result of `group_rates` in words, such as "0.01 for new weights"."""
    return series([f"{format_compact(rate)} for {kind} weights" for kind, rate in sorted(rates.items())])


def _count_steps(settings: FederationSettings) -> float:
    """Return a site's steps in all rounds, averaged with the sites' sizes as weights."""
    sizes = [entry.examples for entry in settings.client]
    steps = [plan.steps for plan in plan_site_steps(settings).values()]
    return settings.rounds * float(np.average(steps, weights=sizes))


def _count_wide_inputs(shapes: Sequence[tuple[int, ...]]) -> int:
    """Return n for tensors in PyTorch's layout, whose first axis holds a layer's outputs."""
    matrices = sorted((math.prod(shape[1:]), math.prod(shape)) for shape in shapes if len(shape) > 1)
    if not matrices:  # only vectors, such as biases, whose length is a layer's width
        return max([_MIN_INPUTS, *(math.prod(shape) for shape in shapes)])
    cumulative_sizes = np.cumsum([size for _, size in matrices])
    inputs, _ = matrices[int(np.searchsorted(cumulative_sizes, _WIDE_SHARE * cumulative_sizes[-1]))]
    return max(_MIN_INPUTS, inputs)
