"""Plan each site's gradient steps in a round of local epochs. Only the declared sizes enter.

A small site takes fewer steps per epoch and also weighs less in the mean, so its size would count twice. With
`train.fedavg_version = 2`, all sites' learning rates therefore have the same sum in a round. A site below the mean
repeats its examples up to the mean number of steps, which at most doubles the study's work. A factor on each site's
rate makes up for the remaining difference.
"""

import math
from typing import NamedTuple

from fedbucket.protocol.moment_weights import follows_version_2
from fedbucket.protocol.settings import FederationSettings

# Beyond these two limits, a tiny site is learned by heart. Limiting only the repeats is worse than no limit.
MAX_REPEATS = 4
MAX_RATE_FACTOR = 3


class SiteSteps(NamedTuple):
    """A site's number of steps in a round, and the factor on its learning rates."""

    steps: int
    rate_factor: float = 1.0


def count_own_steps(settings: FederationSettings, examples: int) -> int:
    """Return the steps of `train.local_epochs` whole epochs on this many examples."""
    batch_size = settings.train.batch_size or examples
    return settings.train.local_epochs * math.ceil(examples / batch_size)


def has_unequal_steps(settings: FederationSettings) -> bool:
    """Return whether the sites' whole epochs differ in their numbers of steps."""
    return len({count_own_steps(settings, entry.examples) for entry in settings.client}) > 1


def plan_site_steps(settings: FederationSettings) -> dict[str, SiteSteps]:
    """Return each site's plan, by its id. Sites of equal size take whole epochs, at the study's rates."""
    sizes = {entry.id: entry.examples for entry in settings.client}
    own_steps = {site: count_own_steps(settings, size) for site, size in sizes.items()}
    if not follows_version_2(settings):
        return {site: SiteSteps(steps) for site, steps in own_steps.items()}

    mean_steps = sum(own_steps.values()) // len(own_steps)
    planned_steps = {}
    for site, steps in own_steps.items():
        repeated_steps = min(mean_steps, MAX_REPEATS * steps)
        planned_steps[site] = max(steps, repeated_steps)

    # The common sum is that of the average example's site, so the mean of the updates keeps its length.
    common_sum = sum(sizes[site] * steps for site, steps in planned_steps.items()) / sum(sizes.values())
    return {site: SiteSteps(steps, min(common_sum / steps, MAX_RATE_FACTOR)) for site, steps in planned_steps.items()}
