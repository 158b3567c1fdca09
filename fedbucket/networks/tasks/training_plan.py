"""Decide from model 0's weights which columns a study scales, which layers it centres, its rates and its mean.

The decisions go into model 0's metadata, from which each round passes them on. No data enter them.
"""

import json
from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from fedbucket.networks.tasks.local_rates import (
    choose_local_rates,
    chooses_local_rates,
)
from fedbucket.networks.tasks.pretrained import choose_pretrained_rate, find_pretrained, require_known_names
from fedbucket.networks.tasks.tensor_roles import list_untrained
from fedbucket.protocol.added_scaling import (
    FirstLook,
    ScaleQuery,
    drop_idle_layers,
    has_target_scaling,
    list_added_layers,
    list_optional_layers,
)
from fedbucket.protocol.centres import CENTRES, CentredLayer, Centres, name_tensor
from fedbucket.protocol.clipping import OPENING_PHASE, PHASE
from fedbucket.protocol.errors import UnfittableLayer, UnsupportedModel
from fedbucket.protocol.level import LEVEL, Level, OutputLevel, read_level
from fedbucket.protocol.masking.numbers import mean_noise_sd
from fedbucket.protocol.moment_weights import (
    OWN_TRAINING,
    PLAIN_MEAN,
    mark_own_training,
)
from fedbucket.protocol.public import BASE, parse_buffers
from fedbucket.protocol.scale_plan import start_next_search
from fedbucket.protocol.scales import (
    MAX_COLUMNS,
    SCALES,
    USUAL_ROUNDS,
    StandardizeTensors,
    Status,
    list_scaling_layers,
)
from fedbucket.protocol.scoring import SCORE
from fedbucket.protocol.settings import FedAdaptive, FederationSettings
from fedbucket.protocol.settings.private_score import count_training_rounds
from fedbucket.protocol.settings.self_tuning import (
    DEFAULT_RATE,
    MIN_TUNED_ROUNDS,
    can_fit_scales,
    choose_first_rate,
    has_fixed_tuning,
)
from fedbucket.protocol.tuning_record import OPENING_TUNING, RATES, TUNING, TensorRates

Weights = Mapping[str, NDArray[Any]]

LINEAR_LAYERS = "linear_layers"  # metadata of initial weights: a JSON list of the layers that can be centred

_PLANNED = (PHASE, SCALES, CENTRES, RATES, SCORE, PLAIN_MEAN, LEVEL, TUNING)
_FRESH_RATE = 0.006
_SMALL_MODEL_RATE = 1.5  # divided by the number of weights, each of which must move further in a small model
_TOP_RATE = 0.12
_MAX_CENTRED_INPUTS = 2**15  # of all layers together, because every model's header holds their centres
_MIN_ROUNDS = 2 * USUAL_ROUNDS
_MIN_OWN_ROUNDS = 4 * USUAL_ROUNDS  # the inputs and the targets can each take a quarter
_GIVE_CONSTANTS = "give the layer public values, with centre= and scale="


def add_training_plan(settings: FederationSettings, weights: Weights, metadata: Mapping[str, str]) -> dict[str, str]:
    """Return model 0's metadata with the plan for these settings, which replaces any other study's plan.

    Raises:
        UnsupportedModel: the study cannot fit the model's `Standardize` layer.
        SettingsError: `strategy.pretrained` names an unknown tensor.
    """
    if BASE not in metadata:  # otherwise, a name may be one of the base
        require_known_names(settings, weights)
    planned = {name: text for name, text in metadata.items() if name not in _PLANNED}
    if metadata.get(PLAIN_MEAN) == OWN_TRAINING:  # a fact about the task, which the weights do not show
        planned |= mark_own_training(settings)
    planned |= _plan_level(settings, weights, read_level(metadata))
    search = plan_scale_search(settings, weights)
    if search is not None:
        search = search.model_copy(update={"version": 2 if settings.has_growing_rates else 1})
        planned |= {PHASE: "scales", SCALES: search.model_dump_json()}
    if chooses_local_rates(settings):
        planned[RATES] = choose_local_rates(settings, select_trained(settings, weights, metadata)).model_dump_json()
    if not settings.has_growing_rates:
        return planned

    strategy = settings.strategy
    assert isinstance(strategy, FedAdaptive), "only FedAdam tunes itself"
    trained = select_trained(settings, weights, metadata)
    pretrained = [] if strategy.pretrained == () else find_pretrained(trained, strategy.pretrained)  # (): one rate

    layers = []
    if settings.uses_dp:  # centring protects gradients from clipping and noise
        fresh = {name: array for name, array in trained.items() if name not in pretrained}
        layers = _choose_layers(json.loads(metadata.get(LINEAR_LAYERS, "[]")), fresh)
    if layers:
        planned[CENTRES] = Centres(layers=tuple(layers)).model_dump_json()
    if layers or pretrained:
        rates = _choose_rates(strategy.learning_rate, trained, pretrained, layers)
        planned[RATES] = TensorRates(rates=rates, pretrained=tuple(pretrained)).model_dump_json()
    return planned


def _plan_level(settings: FederationSettings, weights: Weights, level: Level | None) -> dict[str, str]:
    """Return the metadata that plan a regression's level rounds, without the figures of any earlier study."""
    if level is None or not settings.is_self_tuning or (level.is_tentative and not has_target_scaling(weights)):
        return {}
    has_time = count_training_rounds(settings) >= _MIN_OWN_ROUNDS
    outputs = (OutputLevel(),) * len(level.outputs) if has_time else ()
    planned = level.model_copy(update={"outputs": outputs})
    return {LEVEL: planned.model_dump_json(), PHASE: OPENING_PHASE, TUNING: OPENING_TUNING}


def select_trained(settings: FederationSettings, weights: Weights, metadata: Mapping[str, str]) -> Weights:
    """Return the tensors that gradients train, under all their names, sorted."""
    untrained = list_untrained(settings, weights) | parse_buffers(metadata, settings.name)
    return {name: weights[name] for name in sorted(weights.keys() - untrained) if weights[name].dtype.kind == "f"}


def can_add_scaling(settings: FederationSettings) -> bool:
    """Return whether a study may scale the data of an untrained model by itself. A table is encoded already."""
    return settings.has_growing_rates and settings.table is None and count_training_rounds(settings) >= _MIN_OWN_ROUNDS


def plan_scale_search(settings: FederationSettings, weights: Weights) -> ScaleQuery | None:
    """Return the first query about the model's unfitted scaling layers, if any; raises UnsupportedModel."""
    added = list_added_layers(weights)
    own = [layer for layer in list_scaling_layers(weights) if layer not in added]
    if len(own) > 1:
        raise UnsupportedModel(f"expected one Standardize layer, got {own}: join the inputs, and scale them once")
    smallest_sites = sorted(entry.examples for entry in settings.client)[: settings.clients_per_round]
    noise_sd = mean_noise_sd(settings, smallest_sites)
    search = start_next_search(drop_idle_layers(weights), noise_sd, count_training_rounds(settings))
    if search is not None:
        scaling = "the model's Standardize layer" if own else "the batch normalisation of the model's inputs"
        _require_fitting_method(settings, len(search.queue), scaling)
    unfitted = [layer for layer in list_optional_layers(weights) if _is_unfitted(weights, layer)]
    if unfitted and can_add_scaling(settings):
        return FirstLook(layers=tuple(unfitted))
    return search


def _is_unfitted(weights: Weights, layer: str) -> bool:
    return bool((weights[StandardizeTensors.of(layer).status] == Status.UNFITTED).all())


def _require_fitting_method(settings: FederationSettings, columns: int, scaling: str) -> None:
    refusal = f"{settings.name} cannot fit {scaling}"
    if not can_fit_scales(settings) and settings.train.exact_updates == "one-step":
        raise UnfittableLayer(f"{refusal}. Pass self_tuning=True or local_epochs=1, or {_GIVE_CONSTANTS}")
    if not can_fit_scales(settings) and has_fixed_tuning(settings) and settings.rounds < MIN_TUNED_ROUNDS:
        remedy = f"Create it with at least {MIN_TUNED_ROUNDS} rounds and no clip norm, or {_GIVE_CONSTANTS}"
        raise UnfittableLayer(f"{refusal}, because it does not tune itself. {remedy}")
    if not can_fit_scales(settings):
        raise UnfittableLayer(
            f"{refusal}. That needs self-tuning, or local epochs without privacy. "
            "A new study tunes itself if it has an ε per example (--epsilon 4 --protect example), the default "
            f"mechanism, no clip norm and at least {MIN_TUNED_ROUNDS} rounds. Otherwise, {_GIVE_CONSTANTS}"
        )
    missing_rounds = _MIN_ROUNDS - count_training_rounds(settings)
    if missing_rounds > 0:
        needed = settings.rounds + missing_rounds
        raise UnsupportedModel(f"{refusal} and also train: use at least {needed} rounds, or {_GIVE_CONSTANTS}")
    if columns > MAX_COLUMNS:
        raise UnsupportedModel(f"{refusal}: expected at most {MAX_COLUMNS:,} features, so {_GIVE_CONSTANTS}")


def _choose_layers(linear_layers: list[str], fresh: Weights) -> list[CentredLayer]:
    """Return the linear layers whose weight and bias are fresh. Beyond the limit, the widest are left out."""
    widths = {}
    for name in linear_layers:
        weight = fresh.get(name_tensor(name, "weight"))
        if weight is not None and weight.size and name_tensor(name, "bias") in fresh:
            widths[name] = weight.shape[-1]
    while sum(widths.values()) > _MAX_CENTRED_INPUTS:
        del widths[max(widths, key=widths.__getitem__)]
    return [CentredLayer.at_origin(name, width) for name, width in widths.items()]


def _choose_rates(
    learning_rate: float, trained: Weights, pretrained: list[str], layers: list[CentredLayer]
) -> dict[str, float]:
    """Return each tensor's first rate. A `learning_rate` other than the default holds for all of them."""
    size = sum(array.size for array in trained.values())
    if learning_rate != DEFAULT_RATE:
        return dict.fromkeys(trained, choose_first_rate(learning_rate, size))

    rates = dict.fromkeys(trained, max(_FRESH_RATE, min(_TOP_RATE, _SMALL_MODEL_RATE / size)))
    for layer in layers:  # after centring, only the bias can carry an intercept, so a short one starts fast
        rates[layer.bias] = max(rates[layer.bias], _TOP_RATE / trained[layer.bias].size)
    if pretrained:
        rates |= dict.fromkeys(pretrained, choose_pretrained_rate([trained[name] for name in pretrained]))
    return rates
