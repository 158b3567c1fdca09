"""Ornstein-Uhlenbeck noise on a bounded sum (`protocol.sums`), calibrated to one round's share of the budget."""

import math
from dataclasses import dataclass
from typing import Any

from fedbucket.client.privacy.accounting import GaussianRelease
from fedbucket.client.privacy.lattice import check_fits_lattice, padded_sensitivity, release_tensors
from fedbucket.client.privacy.mechanisms.mechanism import Difference, Mechanism
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.privacy.ou import OrnsteinUhlenbeck, calibrate
from fedbucket.protocol.masking.numbers import count_honest_clients
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.sampled_loss import SAFETY_FACTOR
from fedbucket.protocol.settings import FederationSettings, Guarantee, OrnsteinUhlenbeckPrivacy
from fedbucket.protocol.sums import SumRound, max_noiseless_sum_norm, sum_multiplier, sum_sensitivity


def make_sum_mechanism(
    planned: SumRound, settings: FederationSettings, privacy: Guarantee, client: str
) -> "SumMechanism":
    """Return the mechanism of `client` for one planned round."""
    assert isinstance(privacy, OrnsteinUhlenbeckPrivacy), "the settings allow no other mechanism with sums"
    # With secure aggregation, only the total needs the full noise, so the honest clients divide it among them.
    shared_by = count_honest_clients(settings) if settings.secure_aggregation else 1
    # `SAFETY_FACTOR` is just above 1, so that rounding never takes ε above its target.
    event = GaussianRelease(SAFETY_FACTOR * sum_multiplier(privacy, planned.share), shared_by)
    return SumMechanism(settings, privacy, client, sum_sensitivity(privacy), event, planned)


@dataclass(frozen=True)
class SumMechanism(Mechanism):
    """A round whose release is a sum plus unbiased Gaussian noise.

    The Ornstein-Uhlenbeck process starts at the sum and shrinks it by a known factor, the contraction. Dividing by
    that factor gives the sum plus noise of the standard deviation `debiased_sd` (`client.privacy.ou`). The release adds
    this noise directly, and is rounded to a fine grid, the *lattice*.

    Attributes:
        event: the release as the privacy accountant sees it. Its `own_multiplier` is the standard deviation of this
            client's part of the noise, divided by the sensitivity.
    """

    privacy: OrnsteinUhlenbeckPrivacy
    event: GaussianRelease
    planned: SumRound

    def check(self, dimension: int, largest: float = math.inf) -> None:
        """Raise ValueError if the largest allowed sum does not fit the noise's lattice.

        Both arguments are ignored: they describe a model's weights, and this mechanism releases a sum.
        """
        check_fits_lattice(max_noiseless_sum_norm(self.entry.examples), self._process.debiased_sd)

    def release(self, difference: Difference, normals: NoiseSource) -> tuple[Difference, dict[str, Any]]:
        """Return the noised sum and its privacy statement. In this mechanism, `difference` holds the sum."""
        process = self._process
        noised = release_tensors(difference, process.debiased_sd, normals)
        statement = self.statement | {
            "sensitivity": self._padded_sensitivity,
            "share": self.planned.share,  # the round's share of the budget, not the client's share of the noise
            "theta": process.theta,
            "time": process.time,
            "sigma": process.sigma,
            "contraction": process.contraction,  # e^(−θt)
            "debias": "exact",
        }
        return noised, statement

    def release_share(self, difference: Difference, normals: NoiseSource) -> tuple[Difference, dict[str, Any]]:
        """Return the sum with this client's share of the noise, ready to be masked, and its privacy statement.

        Unlike a model difference, a sum is not multiplied by the client's weight: the parent needs the plain total.
        """
        noised, statement = self.release(difference, normals)
        sharing_fields = {"noises": self.event.shared_by, "epsilon_if_masks_fail": epsilon_if_masks_fail(self.settings)}
        return noised, statement | sharing_fields

    @property
    def held_out(self) -> bool:
        return self.planned.held_out

    def noise_sd(self, dimension: int) -> float:
        return self._process.debiased_sd

    @property
    def _padded_sensitivity(self) -> float:
        """The sensitivity, enlarged to allow for rounding to the noise's lattice."""
        return padded_sensitivity(self.sensitivity, self.event.own_multiplier, self.planned.size)

    @property
    def _process(self) -> OrnsteinUhlenbeck:
        return calibrate(self.event.own_multiplier, self._padded_sensitivity, self.privacy.theta, self.privacy.time)
