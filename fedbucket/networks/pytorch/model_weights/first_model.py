"""Build model 0, the initial global model of a PyTorch task, from a seed, a weight file or a PEFT adapter.

Model 0 omits the *base*, the frozen weights that every party loads itself, and records only the base's digest.
"""

import json
import logging
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Linear, Module

from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.networks.pytorch.checks.model_checks import require_finite_weights
from fedbucket.networks.pytorch.model_weights.frozen_weights import base_of, list_frozen, without_spare_heads
from fedbucket.networks.pytorch.model_weights.master_weights import is_16_bit
from fedbucket.networks.pytorch.model_weights.pretrained_layers import shrink_fresh_embeddings
from fedbucket.networks.pytorch.model_weights.tensor_digests import checksum_of, digest_of
from fedbucket.networks.pytorch.model_weights.weights import (
    find_ties,
    list_floating,
    load_given_weights,
    require_unchanged_base,
    views_of,
)
from fedbucket.networks.pytorch.peft.frozen_head import require_trained_head
from fedbucket.networks.pytorch.peft.peft_adapters import is_personalized, load_adapter
from fedbucket.networks.pytorch.privacy.batch_norm import convert_batch_norms
from fedbucket.networks.pytorch.privacy.derived_buffers import list_spectral_vectors
from fedbucket.networks.pytorch.privacy.level_plan import plan_level
from fedbucket.networks.pytorch.privacy.methods import check_model_for_privacy
from fedbucket.networks.pytorch.scaling.layers import list_repeated_tensors
from fedbucket.networks.pytorch.scaling.placement import add_scaling
from fedbucket.networks.pytorch.standardize import FOLLOWS_TRAINED_LAYER, follows_trained_layer
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.code import derive_seed
from fedbucket.networks.tasks.initial_weights import find_adapter, given_weights, require_same_base
from fedbucket.networks.tasks.normalisation import count_treatments, describe_treatments
from fedbucket.networks.tasks.pretrained import require_known_names
from fedbucket.networks.tasks.tensor_roles import list_declared_untrained
from fedbucket.networks.tasks.training_plan import LINEAR_LAYERS, Weights, add_training_plan
from fedbucket.protocol.centres import name_tensor
from fedbucket.protocol.errors import InvalidTensorFile, UnsupportedModel
from fedbucket.protocol.moment_weights import mark_own_training
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import BASE, make_buffer_metadata
from fedbucket.protocol.scales import SCALES, UNFITTABLE
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.tuning_record import RATES
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)


def initial_model(
    task: Task,
    settings: FederationSettings,
    given: Mapping[str, NDArray[Any]] | None = None,
    load: Callable[[Module], object] | None = None,
    publishes_spare_heads: bool = False,
    knows_loss: bool = True,
    fresh_embeddings: Collection[str] = (),
) -> bytes:
    """Return global model 0: the task's model, initialised from the seed in the settings, or with the weights `given`.

    Args:
        load: puts the initial weights into the module, instead of `given`.
        publishes_spare_heads: whether PEFT's unused copies of trained layers count as random, and so not as base. No
            seed can show that if the task only copies a module.
        knows_loss: whether the sites train with the task's loss.
        fresh_embeddings: the untrained embeddings of a module that the task only copies.

    Raises:
        InvalidTensorFile: a weight is not finite.
        TaskError: the given weights belong to a different model.
        UnsupportedModel: clients would refuse to train this model, and a federation cannot change its model later.
    """
    seed = settings.train.seed
    module = task.model(derive_seed(seed, "initial weights"))
    # `base_of` builds the model again with another seed, to leave out the frozen weights that are drawn at random.
    other_seed = derive_seed(seed, "other weights")
    base = base_of(task, module, other_seed)
    if publishes_spare_heads:
        base = without_spare_heads(base, module)
    has_automatic_rates = settings.has_growing_rates or settings.train.auto_rates
    if has_automatic_rates and given is None and load is None:
        shrink_fresh_embeddings(task, module, other_seed, settings.strategy.pretrained, fresh_embeddings)
        add_scaling(task, module, settings, knows_loss=knows_loss)
    metadata = {"federation": settings.name, "round": "0"}
    metadata |= plan_level(task, module, settings, knows_loss=knows_loss)
    if base:
        metadata[BASE] = digest_of(base)

    if load is not None:
        _load_keeping_base(task, module, load, base)
    if given is not None:
        load_given_weights(module, given, task.path, base)

    omitted_names = {*base, *list_repeated_tensors(module)}
    mechanism = mechanism_of(settings, settings.roster[0])
    if mechanism is not None:  # the study has differential privacy
        convert_batch_norms(module, settings.train.batch_norm, settings.strategy.pretrained)
        check_model_for_privacy(task, module, mechanism)
        # Omit the power-iteration vectors of spectral normalisation. No private round would update them, and stale
        # vectors give a wrong model.
        omitted_names |= list_spectral_vectors(module)
    require_trained_head(task, module, settings.strategy.pretrained)
    require_finite_weights(module)

    weights = _list_published_weights(module, omitted_names)
    buffers = _list_buffers(module, omitted_names) | list_declared_untrained(settings, weights)
    metadata |= make_buffer_metadata(settings, buffers)
    return layout.dump(weights, _plan_training(task, module, settings, weights, metadata))


def _load_keeping_base(
    task: Task, module: Module, load: Callable[[Module], object], base: Mapping[str, Tensor]
) -> None:
    """Load the initial weights, and refuse them if they change the frozen base."""
    checksums = {name: checksum_of(tensor) for name, tensor in base.items()}
    load(module)
    loaded_base = list_frozen(module)
    changed_names = [name for name in base if checksum_of(loaded_base[name]) != checksums[name]]
    require_unchanged_base(task.path, changed_names)


def _list_buffers(module: Module, omitted_names: set[str]) -> set[str]:
    """List the tensors that gradients do not train, such as running statistics, which the parent only averages."""
    parameter_names = {name for name, _ in module.named_parameters(remove_duplicate=False)}
    return list_floating(module).keys() - parameter_names - omitted_names


def _list_published_weights(module: Module, omitted_names: set[str]) -> dict[str, NDArray[Any]]:
    """Return the weights of model 0. Those of 16 bits become float32, which does not round a round's steps away."""
    tensors = {name: tensor for name, tensor in module.state_dict().items() if name not in omitted_names}
    for name in tensors.keys() & list_floating(module).keys():
        if is_16_bit(tensors[name]):
            tensors[name] = tensors[name].float()
    return views_of(tensors)


def _plan_training(
    task: Task, module: Module, settings: FederationSettings, weights: Weights, metadata: dict[str, str]
) -> dict[str, str]:
    """Return the result of `add_training_plan`, with the facts and the checks that need the module."""
    require_known_names(settings, module.state_dict())
    if settings.has_growing_rates:
        metadata = metadata | {LINEAR_LAYERS: json.dumps(_list_linear_layers(module))}
    planned = add_training_plan(settings, weights, metadata)
    if task.trains_itself and not settings.has_growing_rates:  # train() chooses its own rates
        planned.pop(RATES, None)
        planned |= mark_own_training(settings)
    if SCALES in planned and task.trains_itself:
        raise UnsupportedModel(f"{task.path}: {UNFITTABLE}")
    if SCALES in planned and follows_trained_layer(module):
        raise UnsupportedModel(f"{task.path}: {FOLLOWS_TRAINED_LAYER}")
    return planned


def _list_linear_layers(module: Module) -> list[str]:
    """Return the plain linear layers whose weight and bias are trained, and shared with no other layer.

    Subclasses are left out, such as the projection that attention reads without calling it.
    """
    trained = {name for name, weight in module.named_parameters() if weight.requires_grad}
    unshared = trained - set(find_ties(module).values())
    names = [name for name, layer in module.named_modules() if type(layer) is Linear]
    return [name for name in names if {name_tensor(name, "weight"), name_tensor(name, "bias")} <= unshared]


def first_model_of(task: Task, settings: FederationSettings, given: Path | None = None) -> bytes:
    """Return global model 0, and warn if its batch normalisation layers were converted or keep fixed statistics.

    Raises:
        TaskError: `given` has the weights of another model.
    """
    model = _build_first_model(task, settings, given)
    # Count the batch normalisation layers by what happened to them. With DP, running statistics are never updated.
    treatments = count_treatments(layout.layout_of(model).tensors, keeps_statistics=settings.uses_dp)
    if treatments:
        advice = ""
        if "group" in treatments:  # some layers were converted to GroupNorm
            advice = "Load the result with fedbucket.load, which converts the model."
        notice = Notice("task-remark", describe_treatments(treatments), remedy=advice)
        log.warning("%s", notice.line)
    return model


def _build_first_model(task: Task, settings: FederationSettings, given: Path | None) -> bytes:
    """Build model 0 from the weight file or PEFT adapter at `given`, or from the seed if `given` is None."""
    if given is None:
        return initial_model(task, settings)
    adapter = find_adapter(given)
    if adapter is not None:
        model = initial_model(task, settings, load=lambda module: load_adapter(task, module, adapter))
        if settings.uses_dp and is_personalized(adapter):
            raise InvalidTensorFile(
                f"{adapter}: is a personalised model, which is not covered by differential privacy, and all parties "
                "can read model 0: start from the global model"
            )
        return model
    model = initial_model(task, settings, given_weights(given))
    require_same_base(given, model)
    return model
