"""Warn if local epochs give a site too few gradient steps, as with a few large scans in batches of 32."""

import math

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import count

_MIN_STEPS = 100


def warn_of_few_steps(settings: FederationSettings) -> list[Notice]:
    """Return a warning if the smallest site of a FedAvg study takes fewer than `_MIN_STEPS` steps in all rounds."""
    train = settings.train
    if train.batch_size is None or settings.uses_sums or settings.protects_examples or settings.takes_finished_weights:
        return []
    smallest = min(settings.client, key=lambda entry: entry.examples)
    own_rounds = settings.rounds * settings.clients_per_round / len(settings.client)
    batches = math.ceil(smallest.examples / train.batch_size)
    steps = math.ceil(own_rounds * train.local_epochs * batches)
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
