"""Judge a privately trained model by its study's released figures: has it converged, and has clipping biased it?

`benchmarks.training.self_tuning` measures how often these warnings are right. The *mass* is defined in
`protocol.tuning_record`.
"""

import math
from collections.abc import Iterator

import numpy as np

from fedbucket.networks.tasks.failed_training import CLEAR_MASS
from fedbucket.networks.tasks.level_results import warn_of_totals
from fedbucket.networks.tasks.scale_results import read_scales, warn_of_unknown_scales
from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.level import read_level
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import open_model
from fedbucket.protocol.settings import FedAdaptive, FederationSettings
from fedbucket.protocol.settings.self_tuning import TURN_ON_TUNING, has_fixed_tuning
from fedbucket.protocol.stores import Store
from fedbucket.protocol.tuning_record import TuningRecord, read_tuning_record
from fedbucket.protocol.weights.file import WeightFile, read_all, stripes

# At an optimum, the examples' gradients cancel. If they all point one way, their mean has the norm of the mass.
_MAX_REMAINING_SHARE = 0.2
# The clip norm aims at a share of at most 0.35. From one half on, the clipped examples cannot balance the others.
_MAX_CLIPPED_SHARE = 0.42
_CLIPPED_SHARE_MARGIN = 0.7  # the standard deviation of (clipped − 0.42·mass), relative to that of `clipped`
# A rare event has a small mass. Its predicted total then errs by roughly the noise in that mass, relative to it.
_RARE_MASS = 0.1
_CLEAR_RARE_MASS = 8  # standard deviations of the noise
_MAX_SPEED = 0.8  # a share of the speed at which Adam follows a constant gradient
_LATE_SHARE = 0.25  # the last share of the rounds, over which that speed is measured
_HUGE_NORM = 5e4  # a first clip norm; under a squared error, targets of about 10,000 exceed it
_STRIPE_ELEMENTS = 2**20

_NOT_CONVERGED = "Training had not converged, so the model's predictions can be far off."
_SCALING = "divide large inputs and targets by public constants, so that they are near 1"
_CALIBRATION = (
    "Before you rely on risks or amounts, compare the model's mean prediction with the observed mean at a site."
)
_LESS_NOISE = "A new study needs more examples or a larger ε."


def list_fit_warnings(store: Store, settings: FederationSettings, round_: int) -> list[Notice]:
    """Return the warnings about global model `round_`: on its scales, and on FedAdam's private steps."""
    model = open_model(store, settings.name, round_)
    notices = list(warn_of_unknown_scales(read_scales(model), settings.uses_dp))
    notices += warn_of_unknown_scales(read_scales(model, of_targets=True), settings.uses_dp, of_targets=True)
    if settings.is_self_tuning:
        notices += judge_tuned_fit(read_tuning_record(model.layout.metadata), settings)
    level = read_level(model.layout.metadata)
    if level is not None:
        notices += warn_of_totals(level)
    if has_fixed_tuning(settings) and _still_moves_fast(store, settings, round_):
        detail = "Some weights were still moving as fast as the fixed learning rate allows."
        remedy = f"{TURN_ON_TUNING} Or use more rounds. If the data are numbers, you can also {_SCALING}."
        notices.append(Notice("not-converged", _NOT_CONVERGED, detail, remedy))
    return notices


def judge_tuned_fit(record: TuningRecord | None, settings: FederationSettings) -> Iterator[Notice]:
    """Yield the warnings that follow from a self-tuning study's record."""
    if record is None or len(record.clip_norms) < 2:
        yield Notice("not-converged", _NOT_CONVERGED, "The model has had hardly any training step.", "Use more rounds.")
        return
    if record.remaining_gradient > _MAX_REMAINING_SHARE * max(record.recent_mass, record.recent_noise):
        remedy = "In a new study, use more rounds."
        if isinstance(settings.strategy, FedAdaptive) and settings.strategy.weight_decay:
            remedy += " A smaller strategy.weight_decay may help too."
        yield Notice("not-converged", _NOT_CONVERGED, "The examples' gradients still pointed the same way.", remedy)
    else:
        yield from _warn_of_huge_gradients(record, settings)

    noise = record.recent_noise
    excess = record.recent_clipped - _MAX_CLIPPED_SHARE * record.recent_mass
    if excess > _CLIPPED_SHARE_MARGIN * noise:
        yield Notice(
            "miscalibrated",
            "Clipping has probably biased the model, so its risks and large values are not to be used.",
            "The clip norm stayed too small for the largest gradients, so they may be predicted far too low.",
            f"{_CALIBRATION} If they differ, a new study needs more rounds, more examples or a larger ε.",
        )
    elif record.recent_mass < max(CLEAR_MASS * noise, min(_CLEAR_RARE_MASS * noise, _RARE_MASS)):
        yield Notice(
            "unchecked-fit",
            "Noise or clipping may have biased the risks of rare events, so they are not to be used without a check.",
            "Most gradients were so small that the noise hid how much was clipped. Such risks may be far off.",
            f"{_CALIBRATION} {_LESS_NOISE}",
        )
    if not record.found_scale:
        sentence = "The study found no gradients above the noise, so the clip norm started from a guess."
        remedy = f"Check the sites' logs for examples that failed. {_LESS_NOISE}"
        yield Notice("excess-noise", sentence, "The model may have learned little.", remedy)


def _warn_of_huge_gradients(record: TuningRecord, settings: FederationSettings) -> Iterator[Notice]:
    _, first_norm = record.clip_norms[0]
    if first_norm <= _HUGE_NORM:
        return
    sentence = "The targets or inputs seem to be huge numbers, which can cost much accuracy."
    detail = f"The first clip norm was {first_norm:,.0f}."
    if settings.secure_aggregation is None:
        detail += " Without secure aggregation, rounding can also erase the updates of huge weights."
    yield Notice("not-converged", sentence, detail, f"In a new study, {_SCALING}.")


def find_first_late_round(round_: int) -> int:
    """Return the number of the only earlier model that the warnings about global model `round_` may need."""
    return round_ - math.ceil(_LATE_SHARE * round_)


def _still_moves_fast(store: Store, settings: FederationSettings, round_: int) -> bool:
    """Return whether a tensor moved in the last rounds almost as it would under a constant gradient."""
    strategy = settings.strategy
    assert isinstance(strategy, FedAdaptive), "`has_fixed_tuning` requires FedAdam"
    first_round = find_first_late_round(round_)
    try:
        earlier = open_model(store, settings.name, first_round)
    except NotFound:  # a bucket may expire old models
        return False
    steps = np.arange(first_round, round_) + 1
    full_speeds = (1 - strategy.beta_1**steps) / np.sqrt(1 - strategy.beta_2**steps)  # there is no bias correction
    limit = _MAX_SPEED * strategy.learning_rate * full_speeds.sum()
    distances = _measure_distances(earlier, open_model(store, settings.name, round_))
    return any(distance > limit for distance in distances)


def _measure_distances(earlier: WeightFile, later: WeightFile) -> Iterator[float]:
    """Yield each tensor's root mean square change."""
    for tensor in later.layout.floating:
        mean_square = 0.0
        for pieces in stripes([tensor], _STRIPE_ELEMENTS):
            change = read_all(later, pieces) - read_all(earlier, pieces)
            mean_square += float(np.square(change).sum()) / tensor.count
        yield math.sqrt(mean_square)
