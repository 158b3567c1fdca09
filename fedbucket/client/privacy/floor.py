"""How loud the noise is in the average of a round, known before anything is spent."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.exchange.errors import SettingsError
from fedbucket.exchange.guarantee import if_masks_fail
from fedbucket.exchange.promise import epsilon_if_masks_fail
from fedbucket.exchange.settings import FederationSettings
from fedbucket.exchange.weights import layout

# Least √R·difference/noise at which a model was seen to learn: ten clients of handwritten digits, unit client, have an
# accuracy of .11 at .10, which is chance, and of .26 at .30 (benchmarks.privacy_price).
_AUDIBLE = 0.2


@dataclass(frozen=True)
class Loudness:
    """How loud the noise of a round is.

    Attributes:
        noise: the L2 norm to expect of the noise in the average: √d·√(Σ n_k² s_k²)/Σ n_k over all K clients, and about
            √(K/N) times as much where a round asks N of them.
        signal: the most that the difference of one client has, as an L2 norm.
    """

    noise: float
    signal: float


def loudness(settings: FederationSettings, dimension: int) -> Loudness | None:
    """Return how loud the noise is on `dimension` weights; None without noise, and where it is not known beforehand."""
    if settings.guarantee is None or not settings.guarantee.knows_noise or settings.uses_sums:
        return None
    squares, total, signal = 0.0, 0, 0.0
    for entry in settings.client:
        mechanism = mechanism_of(settings, entry.id)
        assert mechanism is not None, "a federation with a guarantee has a mechanism"
        noise_sd, bound = mechanism.noise_sd(dimension), mechanism.update_bound
        assert noise_sd is not None, "the guarantee says that its noise is known"
        assert bound is not None, "the guarantee says that its noise is known"
        squares, total, signal = squares + (entry.examples * noise_sd) ** 2, total + entry.examples, bound
    few = len(settings.client) / settings.asked
    return Loudness(math.sqrt(few * dimension * squares) / total, signal)


def noise_in_words(settings: FederationSettings, dimension: int) -> str | None:
    """Return a sentence on the noise of a round beside what a client can say; None where that is not known."""
    if (found := loudness(settings, dimension)) is None:
        return None
    told = (
        f"On {dimension:,} weights the noise in the average of all {settings.asked} clients has an L2 norm of about "
        f"{found.noise:.2g} per round; a client's update has a norm of at most {found.signal:.2g}."
    )
    return told if _is_audible(settings, found) else f"{told} {_drowned(settings, dimension)}"


def _is_audible(settings: FederationSettings, found: Loudness) -> bool:
    """Return whether anything can be learned: R rounds add up to R differences, and to √R times the noise."""
    return math.sqrt(settings.rounds) * found.signal >= _AUDIBLE * found.noise


def _drowned(settings: FederationSettings, dimension: int) -> str:
    """Say that nothing will be learned, and from which ε on something may."""
    guarantee = settings.guarantee
    assert guarantee is not None, "there is noise"
    for epsilon in (digit * 10.0**power for power in range(-3, 12) for digit in (1, 2, 5)):
        louder = settings.model_copy(update={"privacy": guarantee.model_copy(update={"epsilon": epsilon})})
        found = loudness(louder, dimension) if epsilon > guarantee.epsilon else None
        if found is not None and _is_audible(louder, found):
            alone = if_masks_fail(epsilon_if_masks_fail(louder), guarantee.in_words)
            return (
                f"Nothing will be learned. Learning may be possible from about ε = {epsilon:g} "
                f"({guarantee.in_words}){alone}."
            )
    return "Nothing will be learned."


def refuse_unreachable_tolerance(settings: FederationSettings, model: Mapping[str, NDArray[Any]]) -> None:
    """Raise SettingsError if stop.tolerance lies below what noise alone moves the model by in every round.

    The model cannot grow beyond ‖w₀‖ + rounds·(bound + noise), so that its relative change stays above noise over that.

    Args:
        model: global model 0.
    """
    tolerance, guarantee = settings.stop.tolerance, settings.guarantee
    if tolerance is None or guarantee is None or settings.uses_sums:
        return
    if (found := loudness(settings, layout.count_floating(model))) is None:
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
