"""A member that goes offline at a given step of a study."""

from fedbucket.protocol import keys
from tests.support.studies.consortium import MASKED, Consortium


def go_offline_at(key, **sections):
    """Run a study with secure aggregation until `key` is created, and then take the member "cedar" offline.

    Return the consortium and the study's settings.
    """
    consortium = Consortium()
    settings = consortium.start(**MASKED, **sections)
    consortium.approve(settings)
    consortium.sweep_clients()
    consortium.deliver_until(key)
    consortium.offline.add("cedar")
    return consortium, settings


# For each step of round 1, the key to pass to `go_offline_at` so that cedar misses that step.
STEPS = {"upload": keys.Model("grove.first", 1), "unmasking": keys.UnmaskTicket("grove.first", 1)}
