"""The settings of sampled rounds: in each, a client takes one gradient step on a secret Poisson sample of its examples.

The ε of such rounds has no closed form, and the parent's cloud functions do not run a numerical privacy accountant. So
the settings state the noise multiplier and the ε if secure aggregation fails. The author of the settings computes both,
and each client checks them before it spends any budget.
"""

import math
from collections.abc import Iterator, Mapping
from decimal import ROUND_CEILING, Context
from functools import lru_cache
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.privacy.sampled_loss import calibrate_sampled, choose_coarse_interval, pld_epsilon
from fedbucket.protocol.settings.federation_fields import FederationFields
from fedbucket.protocol.settings.privacy import OrnsteinUhlenbeckPrivacy
from fedbucket.protocol.settings.secure_aggregation import min_honest_clients

CALIBRATED = ("noise_multiplier", "epsilon_if_masks_fail")
"""The settings in [privacy] that follow from the others."""

PROPOSED_SHARE = "proposed_sampling"
"""The key in [privacy] that records the sampling probability which `fedbucket new` chose. It is never published."""

_FOUR_DIGITS_UP = Context(prec=4, rounding=ROUND_CEILING)
_MARGIN = 1 + 1e-6  # a factor applied before rounding up, because the accountant's last digits differ between machines
# A stated figure that exceeds the computed figure by more than this factor was computed for other settings.
_STALE_FACTOR = 1.05
# The accountant also takes the privacy cost (the μ of Gaussian DP) of unsampled releases. These studies have none.
_UNSAMPLED_MU = 0.0

_calibrate_sampled = lru_cache(calibrate_sampled)  # proposing a study repeats this call for each quorum that it tries


def find_sampled_privacy(settings: FederationFields) -> OrnsteinUhlenbeckPrivacy | None:
    """Return the [privacy] section if the rounds are sampled, and otherwise None."""
    privacy = settings.privacy
    if isinstance(privacy, OrnsteinUhlenbeckPrivacy) and privacy.sampling_probability is not None:
        return privacy
    return None


def list_sampling_conflicts(settings: FederationFields) -> Iterator[str]:
    """Yield the settings for which the accounting of sampled rounds does not hold. This needs no accountant."""
    privacy = find_sampled_privacy(settings)
    if privacy is None:
        for name in CALIBRATED:
            if getattr(settings.privacy, name, None) is not None:
                yield f"privacy.{name}: applies only with privacy.sampling_probability: remove it"
        return
    setting = "privacy.sampling_probability"
    if (privacy.unit, privacy.adjacency) != ("example", "add-or-remove"):
        yield f'{setting}: needs unit = "example" and adjacency = "add-or-remove"'
    if settings.uses_sums:
        yield f"{setting}: this table model sums over all rows in every round: remove it"
    if settings.train.local_epochs > 1:
        yield f"{setting}: needs one step per round: set train.local_epochs = 1"
    if settings.metrics.share == "noised":
        yield f'{setting}: cannot be combined with metrics.share = "noised": remove one of the two'
    if privacy.noise_multiplier is None:
        yield f"privacy.noise_multiplier: is required with {setting}"
    if settings.shares_noise and privacy.epsilon_if_masks_fail is None:
        yield f"privacy.epsilon_if_masks_fail: is required with {setting} and secure aggregation"


def compute_sampled_epsilon(settings: FederationFields, delta: float, *, masks_fail: bool = False) -> float:
    """Return the ε of all sampled rounds at `delta`, from the noise multiplier that the settings state."""
    privacy = find_sampled_privacy(settings)
    assert privacy is not None, "the rounds are sampled"
    assert privacy.noise_multiplier is not None, "sampled rounds state their noise"
    sampling_probability = privacy.round_sampling_rate
    if masks_fail:
        return _compute_unmasked_epsilon(settings, sampling_probability, privacy.noise_multiplier, delta)
    steps = ((sampling_probability, privacy.noise_multiplier, settings.rounds),)  # one kind of step, once per round
    return pld_epsilon(_UNSAMPLED_MU, steps, delta)


def calibrate_rounds(settings: FederationFields, share: float) -> dict[str, float]:
    """Return the `CALIBRATED` settings that meet the ε of `settings`, for the sampling probability `share`.

    Raises:
        ValueError: the accountant cannot reach that ε.
    """
    guarantee = settings.guarantee
    assert guarantee is not None, "only private rounds are sampled"
    multiplier = _round_up(_calibrate_sampled(guarantee.epsilon, guarantee.delta, share, settings.rounds))
    calibrated = {"noise_multiplier": multiplier}
    if settings.shares_noise:
        unmasked_epsilon = _compute_unmasked_epsilon(settings, share, multiplier, guarantee.delta)
        calibrated["epsilon_if_masks_fail"] = _round_up(unmasked_epsilon)
    return calibrated


def list_false_claims(settings: FederationFields) -> Iterator[str]:
    """Yield a message for each ε that the settings understate, according to the accountant."""
    privacy = find_sampled_privacy(settings)
    if privacy is None:
        return
    epsilon = compute_sampled_epsilon(settings, privacy.delta)
    if not epsilon <= privacy.epsilon:  # unlike `>`, this also reports NaN
        yield (
            f"privacy.noise_multiplier: gives ε = {epsilon:.4g} ({privacy.in_words}) over {settings.rounds} rounds, "
            f"but privacy.epsilon is {privacy.epsilon:g}"
        )
    if settings.shares_noise and privacy.epsilon_if_masks_fail is not None:
        unmasked_epsilon = compute_sampled_epsilon(settings, privacy.delta, masks_fail=True)
        if not unmasked_epsilon <= privacy.epsilon_if_masks_fail:
            yield (
                f"privacy.epsilon_if_masks_fail: is {privacy.epsilon_if_masks_fail:g}, but one site's share of the "
                f"noise gives ε = {unmasked_epsilon:.4g} ({privacy.in_words})"
            )


def list_stale_figures(settings: FederationFields) -> Iterator[str]:
    """Yield each `CALIBRATED` setting that is clearly larger than the other settings need, as after an edit."""
    privacy = find_sampled_privacy(settings)
    if privacy is None:
        return
    needed = {}
    actual_epsilon = compute_sampled_epsilon(settings, privacy.delta)
    has_excess_noise = privacy.epsilon > _STALE_FACTOR * actual_epsilon
    if has_excess_noise:
        needed = calibrate_rounds(settings, privacy.round_sampling_rate)
    elif settings.shares_noise:
        needed["epsilon_if_masks_fail"] = compute_sampled_epsilon(settings, privacy.delta, masks_fail=True)
    for name, value in needed.items():
        stated = getattr(privacy, name)
        if stated > _STALE_FACTOR * value:
            yield f"privacy.{name}: is {stated:g}, but the other settings give {value:.4g}"


def drop_calibration(content: dict[str, Any]) -> None:
    """Remove the `CALIBRATED` settings from the content of a federation.toml, so that they are computed again."""
    privacy = content.get("privacy")
    if isinstance(privacy, dict) and "sampling_probability" in privacy:
        for name in CALIBRATED:
            privacy.pop(name, None)


def without_proposed_share(content: Mapping[str, Any], source: str) -> Mapping[str, Any]:
    """Return the content of a federation.toml without `PROPOSED_SHARE`; raises SettingsError."""
    privacy = content.get("privacy")
    if not isinstance(privacy, dict) or PROPOSED_SHARE not in privacy:
        return content
    privacy = dict(privacy)
    share = privacy.pop(PROPOSED_SHARE)
    if type(share) not in (int, float) or not 0 < share <= 1:
        raise SettingsError(source, [f"privacy.{PROPOSED_SHARE}: expected a share, got {share!r}: remove it"])
    return {**content, "privacy": privacy}


def _compute_unmasked_epsilon(
    settings: FederationFields, sampling_probability: float, multiplier: float, delta: float
) -> float:
    """Return the ε of all rounds if secure aggregation fails, so that only a client's own share of the noise counts."""
    secure = settings.secure_aggregation
    assert secure is not None, "only masked rounds share their noise"
    clients = len(settings.client)
    quorum = settings.round.quorum
    threshold = secure.best_threshold(clients, quorum)
    num_honest = min_honest_clients(clients, quorum, secure.colluding, threshold)
    # The noise of `num_honest` clients adds up to the full variance, so one client has 1/√num_honest of the full sd.
    client_multiplier = multiplier / math.sqrt(num_honest)
    steps = ((sampling_probability, client_multiplier, settings.rounds),)
    # With so little noise, the accountant's usual grid can be too costly. A coarser one only rounds ε up.
    grid_spacing = choose_coarse_interval(_UNSAMPLED_MU, steps)
    return pld_epsilon(_UNSAMPLED_MU, steps, delta, grid_spacing)


def _round_up(value: float) -> float:
    return float(_FOUR_DIGITS_UP.create_decimal_from_float(value * _MARGIN))
