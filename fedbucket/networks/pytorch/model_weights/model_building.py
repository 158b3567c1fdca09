"""Build a task's model for training: with the global weights in a round, or with its initial weights in a check.

Example-level privacy needs a choice for each shape of example: whether its gradients can be vectorised, or must be
computed one by one. This choice is called a *verdict*. It is tested at the task's initial weights, which the
coordinator cannot influence. An `OwnModel` holds those weights and the cached verdicts.

A model's *base* is its frozen weights, except randomly drawn ones, which come with the global model.
"""

from collections import defaultdict
from collections.abc import Hashable

from torch import Tensor
from torch.nn import Module

from fedbucket.networks.pytorch.checks.model_checks import require_finite_weights
from fedbucket.networks.pytorch.model_weights.frozen_weights import list_frozen, require_model_without_base
from fedbucket.networks.pytorch.model_weights.weights import load_into, view_floating
from fedbucket.networks.pytorch.per_example.model_state import LoadBase
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.per_example.supported_layers import start_training
from fedbucket.networks.pytorch.privacy.batch_norm import convert_batch_norms
from fedbucket.networks.pytorch.privacy.derived_buffers import list_derived_buffers, refresh_buffers
from fedbucket.networks.pytorch.scaling.layers import find_added_layers
from fedbucket.networks.pytorch.scaling.placement import add_input_scaling
from fedbucket.networks.pytorch.standardize import ColumnScales
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.code import derive_seed
from fedbucket.networks.tasks.normalisation import GROUPS
from fedbucket.protocol.added_scaling import drop_idle_layers, list_added_layers
from fedbucket.protocol.clipping import PHASE
from fedbucket.protocol.level import LEVEL
from fedbucket.protocol.scales import SCALES
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout


def build_trial_model(task: Task, settings: FederationSettings, device: str) -> tuple[Module, OwnModel]:
    """Return the task's initial model in training mode, and an `OwnModel` that can reload its frozen weights."""
    seed = derive_seed(settings.train.seed, "initial weights")
    is_private = settings.uses_dp
    module = task.model(seed)
    add_input_scaling(task, module, settings)
    if is_private:
        with task.blamed("model()"):
            convert_batch_norms(module, settings.train.batch_norm, settings.strategy.pretrained)
    refresh_buffers(module)  # recomputes the buffers that derive from the weights, as in spectral normalisation
    start_training(module.to(device), is_private)
    loaded = {} if task.template is None else task.template.state_dict()
    return module, OwnModel(load_base=bind_base(task, seed), loaded=loaded)


def build_global_model(
    task: Task, model: bytes, verdicts: dict[Hashable, int] | None = None, checks_base: bool = True
) -> tuple[Module, OwnModel | None]:
    """Return the task's module with the weights of a global model, and an `OwnModel` with the initial weights.

    Args:
        model: the global model's weight file.
        verdicts: the cache of verdicts, which only example-level privacy needs. Without it, no `OwnModel` is returned.
        checks_base: whether to verify the digest of the frozen weights.
    """
    module = task.model(seed=0)
    require_model_without_base(task, module, model)  # the coordinator must not replace the task's base
    tensors = {}
    if verdicts is not None:
        # Keep the initial values of all that `load_into` will overwrite: the file's tensors, and the buffers that it
        # recomputes from them.
        overwritten_names = {*layout.layout_of(model).tensors, *list_derived_buffers(module)}
        tensors = _keep_initial_tensors(task, module, overwritten_names)
    load_into(module, model, checks_base, is_for_round=True)
    own_model = None
    if verdicts is not None:
        tensors |= _list_unfitted_scaling(module)  # trials must not use the coordinator's centres and scales
        own_model = OwnModel(tensors, bind_base(task, seed=0, model=model), verdicts, view_floating(model))
    require_finite_weights(module)
    return module, own_model


def _list_unfitted_scaling(module: Module) -> dict[str, Tensor]:
    """Return the tensors that the module's added layers had before they were fitted."""
    tensors: dict[str, Tensor] = {}
    for name, layer in find_added_layers(module).items():
        unfitted = ColumnScales(layer.features, layer.dim).to(layer.centre.dtype)
        tensors |= unfitted.state_dict(prefix=f"{name}.")
    return tensors


def _keep_initial_tensors(task: Task, module: Module, names: set[str]) -> dict[str, Tensor]:
    """Return the named tensors of a newly built module, in memory that training does not change."""
    if task.template is not None:
        return {name: tensor for name, tensor in task.template.state_dict().items() if name in names}
    return {name: tensor.clone() for name, tensor in module.state_dict().items() if name in names}


class GlobalModels:
    """Builds each round's module, and caches which gradient path suits each shape of example."""

    def __init__(self) -> None:
        self._verdicts: defaultdict[Hashable, dict[Hashable, int]] = defaultdict(dict)

    def build(
        self, task: Task, settings: FederationSettings, model: bytes, checks_base: bool = True
    ) -> tuple[Module, OwnModel | None]:
        """Return the module with the global weights and, under example-level privacy, the task's initial weights."""
        is_per_example = settings.guarantee is not None and settings.guarantee.unit == "example"
        # A verdict also depends on which batch norms became group norms, and on the added scaling layers. A parent can
        # change both between rounds, so they are part of the cache key. Otherwise a verdict would depend on the round
        # in which its shape was first seen, and so one example could affect how the others of its shape are computed.
        # The same holds for the evaluation mode of a level round.
        metadata = layout.layout_of(model).metadata
        arrays = drop_idle_layers(layout.load(model), is_fitting=SCALES in metadata)
        conversions = [(name, array.tobytes()) for name, array in arrays.items() if name.endswith(GROUPS)]
        verdicts = None
        if is_per_example:
            cache_key = (settings.name, task, metadata.get(PHASE) == LEVEL, *conversions, *list_added_layers(arrays))
            verdicts = self._verdicts[cache_key]
        return build_global_model(task, model, verdicts, checks_base)


def bind_base(task: Task, seed: int, model: bytes | None = None) -> LoadBase:
    """Return a function that rebuilds a module's frozen weights, in case a forward pass overwrites them.

    If the weight file `model` contains frozen weights, they replace the values that the task builds.
    """

    def load_base() -> dict[str, Tensor]:
        with keep_generators():  # `task.model` seeds the random generators, so restore their states afterwards
            module = task.model(seed)
        if model is not None:
            load_into(module, model, is_for_round=True)
        return list_frozen(module)

    return load_base
