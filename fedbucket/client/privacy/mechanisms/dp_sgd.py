"""Calibrate and account for DP-SGD. Training adds the noise (`networks.pytorch.privacy.dp_sgd`)."""

import logging
import math
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import numpy as np

from fedbucket.client.privacy.accounting import SampledSteps
from fedbucket.client.privacy.clipping import clip_l2
from fedbucket.client.privacy.lattice import check_fits_lattice, padded_sensitivity
from fedbucket.client.privacy.mechanisms.mechanism import Difference, Mechanism
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.protocol.masking.numbers import masked_bound, weight_of
from fedbucket.protocol.privacy.sampled_loss import calibrate_sampled
from fedbucket.protocol.settings import DpSgdPrivacy, FederationSettings
from fedbucket.protocol.settings.privacy import count_steps

log = logging.getLogger(__name__)

_calibrate_sampled = lru_cache(calibrate_sampled)  # takes seconds, and is the same for every client and round


def make_dp_sgd(settings: FederationSettings, privacy: DpSgdPrivacy, client: str) -> "DpSgdMechanism":
    """Return the mechanism of `client`; raises ValueError if none exists for these settings."""
    rate = privacy.sampling_probability
    steps = count_steps(settings.train.local_epochs, rate)
    multiplier = _calibrate_sampled(privacy.epsilon, privacy.delta, rate, steps * settings.rounds)
    sensitivity = privacy.sensitivity(settings.train, settings.declared(client).examples)
    return DpSgdMechanism(settings, privacy, client, sensitivity, SampledSteps(rate, multiplier, steps))


@dataclass(frozen=True)
class DpSgdMechanism(Mechanism):
    """A round with noise in every step of training."""

    privacy: DpSgdPrivacy
    event: SampledSteps

    def check(self, dimension: int, largest: float = math.inf) -> None:
        """Raise ValueError if a step's sum of gradients may be too large for the noise's lattice.

        The *lattice* is the grid to which noised values are rounded. `largest`, the largest weight that can be
        uploaded, is ignored, because the final weights have no known bound.
        """
        multiplier = self.event.noise_multiplier
        max_examples = max(entry.examples for entry in self.settings.client)
        noise_sd = multiplier * padded_sensitivity(self.sensitivity, multiplier, dimension)
        check_fits_lattice(max_examples * self.sensitivity, noise_sd)

    def release(self, difference: Difference, normals: NoiseSource) -> tuple[Difference, dict[str, Any]]:
        """Return the difference unchanged, because training already added noise, and its privacy statement."""
        sampling_fields = {"sampling_probability": self.event.sampling_probability, "steps": self.event.steps}
        return difference, self.statement | sampling_fields

    def release_share(self, difference: Difference, normals: NoiseSource) -> tuple[Difference, dict[str, Any]]:
        """Return the difference times the client's weight, clipped to the range that the masked sum can hold.

        Training has already added all of the noise, so this clipping is post-processing and costs no privacy.
        """
        examples = self.entry.examples
        dimension = sum(tensor.size for tensor in difference.values())
        # Both the L2 norm and each single element are limited. Training exceeds these bounds only if it diverges.
        norm_bound = masked_bound(self.settings, examples, dimension)
        element_bound = masked_bound(self.settings, examples, elements=1)
        clipped, norm, is_finite = clip_l2(difference, norm_bound)
        if not is_finite or norm > norm_bound:
            outcome = "is clipped" if is_finite else "is not finite and counts as 0"
            log.warning("%s: training diverged, and the update %s: lower train.learning_rate", self.client, outcome)
        for tensor in clipped.values():
            np.clip(tensor, -element_bound, element_bound, out=tensor)
            tensor *= weight_of(self.settings, examples)
        return self.release(clipped, normals)

    @property
    def whole_step(self) -> "DpSgdMechanism":
        """A copy of this mechanism with one full-batch step per round, for audits."""
        full_batch_step = SampledSteps(sampling_probability=1.0, noise_multiplier=self.event.noise_multiplier, steps=1)
        return replace(self, event=full_batch_step)
