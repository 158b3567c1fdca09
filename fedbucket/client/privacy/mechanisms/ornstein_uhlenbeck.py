"""Ornstein-Uhlenbeck noise on a round's whole update (`client.privacy.ou`).

The process contracts an update and adds Gaussian noise. This module gets the same result in the opposite order. It adds
noise with the standard deviation `debiased_sd`, and then multiplies by the *debias factor*. Depending on the setting
`privacy.debias`, that factor is the contraction, an optimal shrinkage, or 1 for an unbiased release.

With secure aggregation, each client adds only a *share* of the noise. The shares of `shared_by` honest clients add up
to the full variance.
"""

import logging
import math
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedbucket.client.privacy.accounting import GaussianRelease, PrivacyEvent, SampledSteps
from fedbucket.client.privacy.clipping import clip_l2
from fedbucket.client.privacy.disposable import Disposable, take_tensors
from fedbucket.client.privacy.lattice import check_fits_lattice, padded_sensitivity, release, release_tensors
from fedbucket.client.privacy.mechanisms.mechanism import Difference, Mechanism
from fedbucket.client.privacy.noise import LARGEST_NORMAL, NoiseSource
from fedbucket.client.privacy.ou import OrnsteinUhlenbeck, calibrate, release_scale
from fedbucket.client.threads import scale_in_place
from fedbucket.protocol.masking.numbers import count_honest_clients, fixed_point_of, weight_of
from fedbucket.protocol.privacy.guarantee import gaussian_mu, release_multiplier
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.sampled_loss import SAFETY_FACTOR
from fedbucket.protocol.settings import FederationSettings, OrnsteinUhlenbeckPrivacy

log = logging.getLogger(__name__)


def make_ornstein_uhlenbeck(
    settings: FederationSettings, privacy: OrnsteinUhlenbeckPrivacy, client: str
) -> "OrnsteinUhlenbeckMechanism":
    """Return the mechanism of `client`; raises ValueError if none exists for these settings."""
    shared_by = count_honest_clients(settings) if settings.secure_aggregation else 1
    event: PrivacyEvent
    # If rounds sample the rows, the settings state the multiplier, and `client.consent` checks that it gives the
    # stated ε.
    if privacy.noise_multiplier is not None:
        event = SampledSteps(privacy.round_sampling_rate, privacy.noise_multiplier, steps=1, shared_by=shared_by)
    else:
        mu = gaussian_mu(privacy.epsilon, privacy.delta) / SAFETY_FACTOR
        multiplier = release_multiplier(mu, settings.rounds, settings.metrics.noise_multiplier)
        event = GaussianRelease(multiplier, shared_by)
    sensitivity = privacy.sensitivity(settings.train, settings.declared(client).examples)
    return OrnsteinUhlenbeckMechanism(settings, privacy, client, sensitivity, event)


@dataclass(frozen=True)
class OrnsteinUhlenbeckMechanism(Mechanism):
    """A round that adds noise once, to the whole update. `Mechanism` documents the methods."""

    privacy: OrnsteinUhlenbeckPrivacy

    def check(self, dimension: int, largest: float = math.inf) -> None:
        if self.settings.secure_aggregation is not None:
            fixed_point_of(self.settings)  # raises if the quantisation step does not suit the noise
        process = self._calibrate_process(dimension)
        own_noise_sd = process.debiased_sd / math.sqrt(self.event.shared_by)
        check_fits_lattice(self.update_bound, own_noise_sd)
        largest_noised_value = self.update_bound + LARGEST_NORMAL * process.debiased_sd
        largest_release = self._debias_factor(process, dimension) * largest_noised_value
        if not largest_release < largest:  # also true for NaN
            raise ValueError(
                f"noise: expected less than {largest:g}, the limit of the weights' dtype, got up to {largest_release:g}"
            )

        metric_multiplier = self.settings.metrics.noise_multiplier
        if metric_multiplier is not None:
            self._check_metric_noise(metric_multiplier)

    def _check_metric_noise(self, multiplier: float) -> None:
        """Raise ValueError unless the count of correct predictions can be released with the sensitivity 1.

        Before noise is added, the count is rounded to a multiple of a small power of two, the step of the `lattice`.
        The step grows with the noise. It must stay below 1, so that rounding changes no count.
        """
        padded_sensitivity(1.0, multiplier, dimension=1)  # called only because it raises if the step is too large
        largest_count = max(entry.validation_examples or 0 for entry in self.settings.client)
        check_fits_lattice(largest_count, multiplier)

    @property
    def events(self) -> tuple[PrivacyEvent, ...]:
        """All privacy events of one round: the release, and the noised metric if one is shared."""
        multiplier = self.settings.metrics.noise_multiplier
        if multiplier is None:
            return (self.event,)
        return (self.event, GaussianRelease(multiplier))

    def release(self, difference: Difference, normals: NoiseSource) -> tuple[Difference, dict[str, Any]]:
        difference = self._enforce_sensitivity(difference)
        dimension = sum(tensor.size for tensor in difference.values())
        process = self._calibrate_process(dimension)
        noised = release_tensors(difference, process.debiased_sd, normals)
        scale_in_place(noised.values(), self._debias_factor(process, dimension))
        statement = self.statement | {
            "sensitivity": padded_sensitivity(self.sensitivity, self.event.noise_multiplier, dimension),
            "theta": process.theta,
            "time": process.time,
            "sigma": process.sigma,
            "contraction": process.contraction,
            "debias": self.privacy.debias,
        }
        return noised, statement

    def release_share(self, difference: Difference, normals: NoiseSource) -> tuple[Difference, dict[str, Any]]:
        weight = weight_of(self.settings, self.entry.examples)
        multiplier = self.event.own_multiplier  # for this client's share of the noise
        scaled = self._enforce_sensitivity(difference)
        scale_in_place(scaled.values(), weight)
        dimension = sum(tensor.size for tensor in scaled.values())
        sensitivity = padded_sensitivity(weight * self.sensitivity, multiplier, dimension)
        noised = release_tensors(scaled, multiplier * sensitivity, normals)
        statement = self.statement | {
            "sensitivity": sensitivity,
            "noises": self.event.shared_by,
            "epsilon_if_masks_fail": epsilon_if_masks_fail(self.settings),
        }
        return noised, statement

    def release_accuracy(self, correct: int, normals: NoiseSource) -> float:
        multiplier = self.settings.metrics.noise_multiplier
        validation_examples = self.entry.validation_examples
        if multiplier is None or validation_examples is None:
            return super().release_accuracy(correct, normals)
        # One example changes the number of correct predictions by at most 1.
        (noised_count,) = release(np.array([float(correct)]), multiplier, normals)
        return float(noised_count) / validation_examples

    def noise_sd(self, dimension: int) -> float:
        process = self._calibrate_process(dimension)
        # The debias factor scales the whole release, including its noise. If h clients share the noise, each adds 1/h
        # of its variance.
        return self._debias_factor(process, dimension) * process.debiased_sd / math.sqrt(self.event.shared_by)

    @property
    def update_bound(self) -> float:
        return self.privacy.update_bound(self.settings.train)

    @property
    def whole_step(self) -> "OrnsteinUhlenbeckMechanism":
        """A variant that uses all examples in every round, for audits."""
        return replace(self, privacy=self.privacy.model_copy(update={"sampling_probability": None}))

    @property
    def statement(self) -> dict[str, Any]:
        if self.privacy.sampling_probability is None:  # every round uses all examples
            return super().statement
        return super().statement | {"sampling_probability": self.privacy.sampling_probability}

    @property
    def canary_norm(self) -> float | None:
        if self.privacy.sampling_probability is not None:
            # An audit tries to detect a planted contribution, the *canary*. It adds the canary after sampling, so the
            # canary would be present in every round, unlike a real example.
            return None
        if self.privacy.unit == "client":
            return self.privacy.clip_norm
        if self.privacy.adjacency == "replace-one":
            return self.sensitivity / 2  # replacing an example has twice the sensitivity of adding one
        return self.sensitivity

    def _enforce_sensitivity(self, difference: Difference) -> Disposable:
        """Return the update in arrays that may be overwritten. If the unit is "client", clip it as a whole."""
        if self.privacy.unit == "example":
            return take_tensors(difference)  # training has already clipped each example's gradient
        clipped = clip_l2(difference, self.privacy.clip_norm)
        if not clipped.finite:
            log.warning("the update is not finite and is replaced by 0")
        return Disposable(clipped.tensors)

    def _calibrate_process(self, dimension: int) -> OrnsteinUhlenbeck:
        sensitivity = padded_sensitivity(self.sensitivity, self.event.noise_multiplier, dimension)
        return calibrate(self.event.noise_multiplier, sensitivity, self.privacy.theta, self.privacy.time)

    def _debias_factor(self, process: OrnsteinUhlenbeck, dimension: int) -> float:
        """Return the factor by which the noised update is multiplied, as `privacy.debias` selects it."""
        # If rounds sample the rows, assume a sample of the expected size.
        update_bound = self.update_bound * self.privacy.round_sampling_rate
        return release_scale(
            self.privacy.debias,
            process,
            dimension=dimension,
            clients=self.settings.clients_per_round,
            update_bound=update_bound,
        )
