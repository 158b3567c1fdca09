"""Choose where an initial model gets scaling layers. The choice depends on the model and the loss, and on no data."""

from torch import nn

from fedbucket.networks.pytorch.devices import find_module_device
from fedbucket.networks.pytorch.model_weights.pretrained_layers import is_untrained
from fedbucket.networks.pytorch.scaling.data_flow import Ends, find_ends
from fedbucket.networks.pytorch.scaling.layers import (
    TargetScaling,
    add_layer,
    can_scale_whole_output,
    count_scaled_columns,
    find_added_layers,
    pads_with_zeros,
)
from fedbucket.networks.pytorch.standardize import find_standardize
from fedbucket.networks.pytorch.user_task.loss_probe import probe_distance
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.training_plan import can_add_scaling
from fedbucket.protocol.added_scaling import BATCH_SCALING, INPUT_SCALING, PADDED_SCALING, TARGET_SCALING
from fedbucket.protocol.scales import MAX_COLUMNS
from fedbucket.protocol.settings import FederationSettings


def add_scaling(task: Task, model: nn.Module, settings: FederationSettings, *, knows_loss: bool = True) -> None:
    """Add unfitted scaling layers to an untrained model, if the study can fit them. A trained one keeps its units.

    Args:
        knows_loss: False if the sites may use any loss. They then show in the first look whether it is a regression's.
    """
    ends = add_input_scaling(task, model, settings)
    if ends is None or ends.last is None:
        return
    host = model.get_submodule(ends.last)
    outputs = count_scaled_columns(host, TARGET_SCALING)
    if ends.joined_outputs and can_scale_whole_output(model):
        host = model
        outputs = ends.joined_outputs
    device = task.device or find_module_device(model)
    if outputs and (not knows_loss or probe_distance(task, outputs, device) is not None):
        add_layer(host, TARGET_SCALING, outputs)


def add_input_scaling(task: Task, model: nn.Module, settings: FederationSettings) -> Ends | None:
    """Add only the layers for inputs, which trials need. Return the model's ends; None if it keeps its units."""
    if not can_add_scaling(settings) or task.trains_itself or find_added_layers(model):
        return None
    if not is_untrained(model, settings.strategy.pretrained):
        return None
    ends = find_ends(model)
    if find_standardize(model) is None:
        _add_to_hosts([model.get_submodule(name) for name in ends.first], settings)
    return ends


def balance_targets(task: Task, model: nn.Module, device: str) -> None:
    """Let a model with scaled targets train as if they were standardised."""
    for layer in model.modules():
        if isinstance(layer, TargetScaling):
            distance = probe_distance(task, layer.features, device)
            layer.degree = None if distance is None else distance.degree


def _add_to_hosts(hosts: list[nn.Module], settings: FederationSettings) -> None:
    replaces_batch_norm = settings.uses_dp and settings.train.batch_norm == "auto"
    kinds = (INPUT_SCALING, BATCH_SCALING) if replaces_batch_norm else (INPUT_SCALING,)
    columns = {(host, kind): count_scaled_columns(host, kind) for host in hosts for kind in kinds}
    if sum(columns.values()) > MAX_COLUMNS:
        return
    for (host, kind), count in columns.items():
        if count:
            add_layer(host, PADDED_SCALING if pads_with_zeros(host) else kind, count)
