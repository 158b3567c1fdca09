"""Compare the noise in a round's average with the largest possible update, before any budget is spent."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.step_noise import find_step_noise
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.guarantee import if_masks_fail
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout

# The smallest √R·signal/noise at which a model was seen to learn. With ten clients of handwritten digits and unit
# client, the accuracy is 0.11 (chance) at a ratio of 0.10, and 0.26 at 0.30 (benchmarks.privacy_price).
_MIN_SIGNAL_TO_NOISE = 0.2


@dataclass(frozen=True)
class NoiseLevel:
    """The size of a round's noise and of its signal.

    Attributes:
        noise: the expected L2 norm of the noise in the average: √d·√(Σ n_k² s_k²)/Σ n_k over all K clients, and about
            √(K/N) times that if a round samples N of them.
        signal: the largest possible L2 norm of one client's update; in sampled rounds, at the expected sample size.
    """

    noise: float
    signal: float


def estimate_noise_level(settings: FederationSettings, dimension: int) -> NoiseLevel | None:
    """Return the noise level on `dimension` weights; None without DP, or if it is not known in advance."""
    if settings.guarantee is None or not settings.guarantee.knows_noise or settings.uses_sums:
        return None
    squares = 0.0
    total = 0
    signal = 0.0
    for entry in settings.client:
        mechanism = mechanism_of(settings, entry.id)
        assert mechanism is not None, "a federation with a guarantee has a mechanism"
        noise_sd = mechanism.noise_sd(dimension)
        bound = mechanism.update_bound
        assert noise_sd is not None, "the guarantee says that its noise is known"
        assert bound is not None, "the guarantee says that its noise is known"
        if getattr(settings.strategy, "weights", None) == "uniform":
            weight = 1
        else:
            weight = entry.examples
        squares = squares + (weight * noise_sd) ** 2
        total = total + weight
        signal = bound
    few = len(settings.client) / settings.asked
    return NoiseLevel(math.sqrt(few * dimension * squares) / total, signal * settings.guarantee.round_share)


def describe_noise(settings: FederationSettings, dimension: int) -> str | None:
    """Return the field `privacy.noise` of a summary: the size of the noise, and the texts of its warnings."""
    size = describe_noise_size(settings, dimension)
    return size and " ".join([size, *map(str, list_noise_warnings(settings, dimension))])


def describe_noise_size(settings: FederationSettings, dimension: int) -> str | None:
    """Return a sentence that compares a round's noise with a client's update; None if the noise is unknown."""
    steps = find_step_noise(settings)
    if steps is not None:
        return steps.describe(dimension)
    level = estimate_noise_level(settings, dimension)
    if level is None:
        return None
    return (
        f"On {dimension:,} weights the noise in the average of all {settings.asked} clients has an L2 norm of about "
        f"{level.noise:.2g} per round; a client's update has a norm of at most {level.signal:.2g}."
    )


def describe_site_noise(settings: FederationSettings, dimension: int) -> str:
    """Return how much noise the unit "client" needs in a federation that has it, and what needs less."""
    level = estimate_noise_level(settings, dimension)
    assert level is not None, "the mechanism of this unit knows its noise"
    ratio = float(f"{level.noise / level.signal:.2g}")
    return (
        f"Hiding one whole site among {settings.asked} adds noise of about {level.noise / math.sqrt(dimension):.2g} to "
        f"every weight in every round: {ratio:,g} times the norm of the largest update. Protecting single "
        "examples (`new --protect example`) needs far less noise."
    )


def list_noise_warnings(settings: FederationSettings, dimension: int) -> list[Notice]:
    """Return why the noise will spoil a task's model of so many weights."""
    if settings.privacy.mechanism == "dp-sgd" and find_spec("dp_accounting") is None:
        return []  # a bare installation still shows a study's status. Proposing and training need that library
    steps = find_step_noise(settings)
    if steps is not None:
        return steps.list_notices(dimension)
    level = estimate_noise_level(settings, dimension)
    if level is None:
        return []
    if not _can_learn(settings, level):
        return [_describe_excess_noise(settings, dimension)]
    if _submits_weights(settings) and level.noise > level.signal:  # no metric would show the damage
        return [Notice("excess-noise", "The model will be noisy.", describe_site_noise(settings, dimension))]
    return []


def judge_noise(settings: FederationSettings, dimension: int) -> list[Notice]:
    """Return the warnings of `list_noise_warnings`, worded for a model that has been trained."""
    level = estimate_noise_level(settings, dimension)
    is_drowned = level is not None and not _can_learn(settings, level)
    if is_drowned:
        verdict = "The training added almost only noise."
    else:
        verdict = "The model is noisy: test it before use."
    notices = list_noise_warnings(settings, dimension)
    if notices and _submits_weights(settings):
        return [Notice("excess-noise", verdict, describe_site_noise(settings, dimension))]
    return [Notice("excess-noise", verdict, remedy=notice.remedy) for notice in notices]


def _submits_weights(settings: FederationSettings) -> bool:
    return settings.is_external and not settings.protects_examples


def _can_learn(settings: FederationSettings, found: NoiseLevel) -> bool:
    """Return whether anything can be learned: over R rounds, the signal grows as R and the noise as √R."""
    return math.sqrt(settings.rounds) * found.signal >= _MIN_SIGNAL_TO_NOISE * found.noise


def _describe_excess_noise(settings: FederationSettings, dimension: int) -> Notice:
    """Return a warning that nothing will be learned, with the ε from which learning may be possible."""
    guarantee = settings.guarantee
    assert guarantee is not None, "there is noise"
    for epsilon in (digit * 10.0**power for power in range(-3, 12) for digit in (1, 2, 5)):
        relaxed = settings.model_copy(update={"privacy": guarantee.model_copy(update={"epsilon": epsilon})})
        found = None
        if epsilon > guarantee.epsilon:
            found = estimate_noise_level(relaxed, dimension)
        if found is not None and _can_learn(relaxed, found):
            alone = if_masks_fail(epsilon_if_masks_fail(relaxed), guarantee.in_words)
            remedy = f"Learning may be possible from about ε = {epsilon:g} ({guarantee.in_words}){alone}."
            return Notice("excess-noise", "Nothing will be learned.", remedy=remedy)
    return Notice("excess-noise", "Nothing will be learned.")


def refuse_unreachable_tolerance(settings: FederationSettings, model: Mapping[str, NDArray[Any]]) -> None:
    """Raise SettingsError if stop.tolerance is below the change that noise alone causes in every round.

    The model's norm cannot exceed ‖w₀‖ + rounds·(bound + noise), so its relative change stays above the noise divided
    by that.

    Args:
        model: global model 0.
    """
    tolerance = settings.stop.tolerance
    guarantee = settings.guarantee
    if tolerance is None or guarantee is None or settings.uses_sums:
        return
    found = estimate_noise_level(settings, layout.count_floating(model))
    if found is None:
        raise SettingsError(
            settings.name,
            [
                f"stop.tolerance: under {guarantee.mechanism} the noise of a round is not known in advance; use "
                "stop.patience instead"
            ],
        )
    start = math.sqrt(sum(float(np.square(tensor, dtype=np.float64).sum()) for tensor in model.values()))
    floor = found.noise / (start + settings.rounds * (found.signal + found.noise))
    if tolerance < floor:
        raise SettingsError(
            settings.name,
            [
                f"stop.tolerance: expected at least {floor:.3g}, the change that noise alone causes in the model, got "
                f"{tolerance:g}"
            ],
        )
