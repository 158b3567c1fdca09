"""Warn if local epochs give a site too few gradient steps, or far less progress than another site."""

import math
from collections.abc import Mapping
from typing import Any

from fedbucket.networks.tasks.local_rates import chooses_local_rates
from fedbucket.networks.tasks.site_steps import FINE_TUNING_STEPS, plan_site_steps
from fedbucket.networks.tasks.tensor_roles import list_variances
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import count

_MIN_STEPS = 100
_MAX_STEP_RATIO = 3


def expect_min_steps(settings: FederationSettings, initial: Mapping[str, Any]) -> int:
    """Forecast the `min_steps` of `plan_site_steps` from the initial tensors. A new layer's variances are all 1."""
    has_pretrained_norm = any((initial[name] != 1).any() for name in list_variances(initial))
    if has_pretrained_norm and allows_moment_weights(settings) and chooses_local_rates(settings):
        return FINE_TUNING_STEPS
    return 1


def warn_of_few_steps(settings: FederationSettings, min_steps: int = 1) -> list[Notice]:
    """Return a warning if the smallest site of a FedAvg study takes fewer than `_MIN_STEPS` steps in all rounds."""
    train = settings.train
    if train.batch_size is None or settings.uses_sums or settings.protects_examples or settings.takes_finished_weights:
        return []
    smallest = min(settings.client, key=lambda entry: entry.examples)
    own_rounds = settings.rounds * settings.clients_per_round / len(settings.client)
    steps = math.ceil(own_rounds * plan_site_steps(settings, min_steps)[smallest.id].steps)
    if steps >= _MIN_STEPS:
        return []
    smaller_batch = "a smaller batch_size, " if train.batch_size > 1 else ""
    return [
        Notice(
            "few-rounds",
            f"Training may be too short: {smallest.id} takes only {count(steps, 'gradient step')} in the whole study.",
            f"It has {count(smallest.examples, 'example')}, in batches of up to {train.batch_size}.",
            f"For at least {_MIN_STEPS} steps, use {smaller_batch}more local_epochs or more rounds.",
        )
    ]


def warn_of_unequal_steps(settings: FederationSettings) -> list[Notice]:
    """Return a warning if a site's rates add up to far less than another's. Its small size then counts twice."""
    train = settings.train
    if train.batch_size is None or settings.uses_sums or settings.uses_dp or settings.takes_finished_weights:
        return []
    smallest = min(settings.client, key=lambda entry: entry.examples)
    largest = max(settings.client, key=lambda entry: entry.examples)
    rate_sums = [plan.steps * plan.rate_factor for plan in plan_site_steps(settings).values()]
    if max(rate_sums) <= _MAX_STEP_RATIO * min(rate_sums):
        return []
    remedy = "Check the model at the small sites."
    if train.has_script_epochs:
        remedy = "Leave out local_epochs: with one step per round, every example counts equally."
    sizes = f"{largest.id} has {largest.examples:,} examples, and {smallest.id} has {smallest.examples:,}"
    return [
        Notice(
            "tiny-sites",
            f"The sites are of very unequal size: {sizes}.",
            "With local epochs, predictions lean towards the large sites, so risks can be biased. The model may never "
            "learn the classes or cases that only the small sites have.",
            remedy,
        )
    ]
