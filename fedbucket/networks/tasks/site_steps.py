"""Plan each site's gradient steps in a round of local epochs. Only the declared sizes enter.

A small site takes fewer steps per epoch and also weighs less in the mean, so its size would count twice. With
`train.fedavg_version = 2`, all sites' learning rates therefore have the same sum in a round. A site below the mean
repeats its examples up to the mean number of steps, which at most doubles the study's work. A factor on each site's
rate makes up for the remaining difference.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from fedbucket.protocol.moment_weights import follows_version_2
from fedbucket.protocol.settings import FederationSettings

# Beyond these two limits, a tiny site is learned by heart. Limiting only the repeats is worse than no limit.
MAX_REPEATS = 4
MAX_RATE_FACTOR = 3
FINE_TUNING_STEPS = 8  # with fewer per round, a network with pretrained batch normalisation ends far below pooling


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


def plan_site_steps(settings: FederationSettings, min_steps: int = 1) -> dict[str, SiteSteps]:
    """Return each site's plan, by its id. Sites of equal size take whole epochs, at the study's rates.

    Args:
        min_steps: the steps up to which sites repeat their examples, if that is more than the mean. The rates then
            fall with the square root of the further steps, as the automatic ones do.
    """
    sizes = {entry.id: entry.examples for entry in settings.client}
    own_steps = {site: count_own_steps(settings, size) for site, size in sizes.items()}
    if not follows_version_2(settings):
        return {site: SiteSteps(steps) for site, steps in own_steps.items()}

    mean_steps = sum(own_steps.values()) // len(own_steps)
    planned_steps = _repeat_up_to(own_steps, max(mean_steps, min_steps))

    # The common sum is that of the average example's site, so the mean of the updates keeps its length.
    common_sum = _average_by_size(planned_steps, sizes)
    usual_sum = _average_by_size(_repeat_up_to(own_steps, mean_steps), sizes)
    slowdown = math.sqrt(usual_sum / common_sum)
    return {
        site: SiteSteps(steps, slowdown * min(common_sum / steps, MAX_RATE_FACTOR))
        for site, steps in planned_steps.items()
    }


def _repeat_up_to(own_steps: Mapping[str, int], wanted_steps: int) -> dict[str, int]:
    return {site: max(steps, min(wanted_steps, MAX_REPEATS * steps)) for site, steps in own_steps.items()}


def _average_by_size(steps: Mapping[str, int], sizes: Mapping[str, int]) -> float:
    return sum(size * steps[site] for site, size in sizes.items()) / sum(sizes.values())
