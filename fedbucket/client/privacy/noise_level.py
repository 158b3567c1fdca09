"""Compare the noise in a round's average with the largest possible update, before any budget is spent."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.privacy.step_noise import PRETRAINED_REMEDY, find_step_noise
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.masking.numbers import weight_of
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.guarantee import if_masks_fail
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout

# The smallest √R·signal/noise, for R rounds, at which a model is expected to learn. It lies between two measurements
# on handwritten digits, with ten clients and the unit "client" (benchmarks.privacy.privacy_price). A ratio of 0.10 gave
# an accuracy of 11 %, which is chance, and a ratio of 0.30 gave 26 %.
_MIN_SIGNAL_TO_NOISE = 0.2
# The unit "example" needs a larger ratio, because the examples' gradients mostly cancel in their mean. At a ratio of
# 1.6, seven models from benchmarks.training.self_tuning were at best slightly better than a constant prediction.
_MIN_EXAMPLE_SIGNAL_TO_NOISE = 2.0
_PRETRAINED_WEIGHTS = 100_000  # a smaller model is rarely pretrained
_POWERS_OF_TEN = [10.0**exponent for exponent in range(-3, 12)]
# The values of ε that a warning can suggest: 0.001, 0.002, 0.005, 0.01, …
_SUGGESTED_EPSILONS = [digit * power for power, digit in product(_POWERS_OF_TEN, (1, 2, 5))]


@dataclass(frozen=True)
class NoiseLevel:
    """The size of a round's noise and of its signal.

    Attributes:
        noise: the expected L2 norm of the noise in the average: √d·√(Σ n_k² s_k²)/Σ n_k, for d parameters. Client k has
            the averaging weight n_k and the noise sd s_k. The norm is about √(K/N) times as large if a round samples N
            of the K clients.
        signal: the largest possible L2 norm of one client's update. If rounds sample the rows, it assumes a sample of
            the expected size.
    """

    noise: float
    signal: float


def estimate_noise_level(
    settings: FederationSettings, dimension: int, outsiders: Collection[str] = ()
) -> NoiseLevel | None:
    """Return the noise level on `dimension` weights, if the study has started without the `outsiders`.

    None is returned without DP, and for a table model that is fitted from sums instead of averaged weights. It is also
    returned for DP-SGD, where the noise of a whole round is not known in advance.
    """
    if settings.guarantee is None or not settings.guarantee.knows_noise or settings.uses_sums:
        return None

    entries = [entry for entry in settings.client if entry.id not in outsiders]
    weighted_variance = 0.0
    total_weight = 0
    signal = 0.0
    for entry in entries:
        mechanism = mechanism_of(settings, entry.id)
        assert mechanism is not None, "a federation with a guarantee has a mechanism"
        noise_sd = mechanism.noise_sd(dimension)
        bound = mechanism.update_bound
        assert noise_sd is not None, "the guarantee says that its noise is known"
        assert bound is not None, "the guarantee says that its noise is known"
        weight = weight_of(settings, entry.examples)
        weighted_variance += (weight * noise_sd) ** 2
        total_weight += weight
        signal = bound  # the same for every client

    # Averaging only N of the K clients multiplies the variance of the weighted mean by about K/N.
    sampling_factor = max(len(entries) / settings.clients_per_round, 1)
    noise = math.sqrt(sampling_factor * dimension * weighted_variance) / total_weight
    return NoiseLevel(noise, signal * settings.guarantee.round_sampling_rate)


def describe_noise(settings: FederationSettings, dimension: int, outsiders: Collection[str] = ()) -> str | None:
    """Return the field `privacy.noise` of a summary: the size of the noise, and the texts of its warnings."""
    size_sentence = describe_noise_size(settings, dimension, outsiders)
    if size_sentence is None:
        return None
    warnings = [str(notice) for notice in list_noise_warnings(settings, dimension)]
    return " ".join([size_sentence, *warnings])


def describe_noise_size(settings: FederationSettings, dimension: int, outsiders: Collection[str] = ()) -> str | None:
    """Return a sentence that compares a round's noise with a client's update; None if the noise is unknown."""
    dp_sgd_noise = find_step_noise(settings, outsiders)
    if dp_sgd_noise is not None:
        return dp_sgd_noise.describe(dimension)
    level = estimate_noise_level(settings, dimension, outsiders)
    if level is None:
        return None
    unit = ", both in units of the clip norm" if settings.is_self_tuning else ""
    sites = min(settings.clients_per_round, len(settings.client) - len(outsiders))
    return (
        f"On {dimension:,} weights the noise in the average of all {sites} sites has an L2 "
        f"norm of about {level.noise:.2g} per round; a site's update has a norm of at most {level.signal:.2g}{unit}."
    )


def describe_site_noise(settings: FederationSettings, dimension: int) -> str:
    """Describe the noise of a federation with the unit "client", and suggest the unit "example" instead."""
    level = estimate_noise_level(settings, dimension)
    assert level is not None, "the mechanism of this unit knows its noise"
    ratio = float(f"{level.noise / level.signal:.2g}")  # two significant digits
    noise_per_weight = level.noise / math.sqrt(dimension)
    return (
        f"Hiding one whole site among {settings.clients_per_round} adds noise of about {noise_per_weight:.2g} to "
        f"every weight in every round: {ratio:,g} times the norm of the largest update. Protecting single "
        "examples (`new --protect example`) needs far less noise."
    )


def list_noise_warnings(settings: FederationSettings, dimension: int) -> list[Notice]:
    """Return a warning for each reason why the noise will spoil a model with `dimension` weights."""
    if settings.privacy.mechanism == "dp-sgd" and find_spec("dp_accounting") is None:
        # Showing a study's status must work without this library. Proposing and training require it, and do warn.
        return []
    dp_sgd_noise = find_step_noise(settings)
    if dp_sgd_noise is not None:
        return dp_sgd_noise.list_notices(dimension)
    level = estimate_noise_level(settings, dimension)
    if level is None:
        return []
    may_be_pretrained = settings.protects_examples and settings.table is None and dimension >= _PRETRAINED_WEIGHTS
    further_remedy = f" {PRETRAINED_REMEDY}" if may_be_pretrained else ""
    if not _can_learn(settings, level):
        remedy = _suggest_epsilon(settings, dimension) + further_remedy
        return [Notice("excess-noise", "Nothing will be learned.", remedy=remedy.strip())]
    if not _is_likely_to_learn(settings, level):
        detail = f"The sites have too few examples to train {dimension:,} weights well at this ε."
        remedy = "Train fewer weights, or use more examples or a much larger ε." + further_remedy
        return [Notice("excess-noise", "The noise will probably swamp the signal.", detail, remedy)]
    # Warn sooner if sites train with their own code, because fedbucket then computes no metric to show the damage.
    if _submits_weights(settings) and level.noise > level.signal:
        return [Notice("excess-noise", "The model will be noisy.", describe_site_noise(settings, dimension))]
    return []


def list_trained_noise_warnings(settings: FederationSettings, dimension: int) -> list[Notice]:
    """Return the warnings of `list_noise_warnings`, worded for a model that has been trained."""
    level = estimate_noise_level(settings, dimension)
    if level is not None and not _can_learn(settings, level):
        verdict = "The training added almost only noise."
    else:
        verdict = "The model is noisy: test it before use."
    notices = list_noise_warnings(settings, dimension)
    if notices and _submits_weights(settings):
        return [Notice("excess-noise", verdict, describe_site_noise(settings, dimension))]
    return [Notice("excess-noise", verdict, remedy=notice.remedy) for notice in notices]


def _submits_weights(settings: FederationSettings) -> bool:
    """Return whether sites submit weights from their own training loops, instead of training with DP per example."""
    return settings.is_external and not settings.protects_examples


def _can_learn(settings: FederationSettings, level: NoiseLevel, min_ratio: float = _MIN_SIGNAL_TO_NOISE) -> bool:
    """Return whether anything can be learned: over R rounds, the signal grows as R and the noise as √R."""
    return math.sqrt(settings.rounds) * level.signal >= min_ratio * level.noise


def _is_likely_to_learn(settings: FederationSettings, level: NoiseLevel) -> bool:
    """Return whether the signal is as strong as models usually need with the study's privacy unit."""
    min_ratio = _MIN_EXAMPLE_SIGNAL_TO_NOISE if settings.protects_examples else _MIN_SIGNAL_TO_NOISE
    return _can_learn(settings, level, min_ratio)


def _suggest_epsilon(settings: FederationSettings, dimension: int) -> str:
    """Return a sentence with the ε from which learning may be possible; empty if there is no such ε."""
    guarantee = settings.guarantee
    assert guarantee is not None, "only a federation with DP has noise"
    for epsilon in _SUGGESTED_EPSILONS:
        if epsilon <= guarantee.epsilon:
            continue
        weaker_guarantee = guarantee.model_copy(update={"epsilon": epsilon})
        weaker_settings = settings.model_copy(update={"privacy": weaker_guarantee})
        level = estimate_noise_level(weaker_settings, dimension)
        if level is not None and _is_likely_to_learn(weaker_settings, level):
            # If the sites share the noise, also state the larger ε that holds when secure aggregation fails.
            masks_caveat = if_masks_fail(epsilon_if_masks_fail(weaker_settings), guarantee.in_words)
            return f"Learning may be possible from about ε = {epsilon:g} ({guarantee.in_words}){masks_caveat}."
    return ""


def require_reachable_tolerance(settings: FederationSettings, model: Mapping[str, NDArray[Any]]) -> None:
    """Raise SettingsError if stop.tolerance is below the change that noise alone causes in every round.

    The model's norm is assumed to stay below ‖w₀‖ + rounds·(signal + noise). A round's relative change is then at least
    the norm of the noise divided by this bound. If the noise is not known in advance, any tolerance is refused.

    Args:
        model: the initial global model, w₀.
    """
    tolerance = settings.stop.tolerance
    guarantee = settings.guarantee
    if tolerance is None or guarantee is None or settings.uses_sums:
        return
    level = estimate_noise_level(settings, layout.count_floating(model))
    if level is None:
        raise SettingsError(
            settings.name,
            [
                f"stop.tolerance: under {guarantee.mechanism} the noise of a round is not known in advance; use "
                "stop.patience instead"
            ],
        )

    squared_norms = []
    for tensor in model.values():
        squared_norm = np.square(tensor, dtype=np.float64).sum()
        squared_norms.append(float(squared_norm))
    initial_norm = math.sqrt(sum(squared_norms))
    largest_norm = initial_norm + settings.rounds * (level.signal + level.noise)
    floor = level.noise / largest_norm
    if tolerance < floor:
        raise SettingsError(
            settings.name,
            [
                f"stop.tolerance: expected at least {floor:.3g}, the change that noise alone causes in the model, got "
                f"{tolerance:g}"
            ],
        )
