"""Plan a regression's level rounds (`protocol.level`), and prepare a site's module for one. No data enter either."""

from torch import nn

from fedbucket.networks.pytorch.devices import find_module_device
from fedbucket.networks.pytorch.scaling.data_flow import find_ends
from fedbucket.networks.pytorch.scaling.layers import TargetScaling, shares_weights
from fedbucket.networks.pytorch.user_task.loss_probe import probe_distance
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.level import LEVEL, MAX_OUTPUTS, Level, OutputLevel
from fedbucket.protocol.settings import FederationSettings
from fedbucket.tables.rows.encoding import range_ends


def plan_level(task: Task, model: nn.Module, settings: FederationSettings, *, knows_loss: bool) -> dict[str, str]:
    """Return the metadata that name the output layer of a private model that may be fitted by its squared error."""
    if not settings.is_self_tuning or not _may_have_squared_error(task, model, knows_loss=knows_loss):
        return {}
    ends = find_ends(model)
    layer = model.get_submodule(ends.last or "")
    if not isinstance(layer, nn.Linear) or (ends.joined_outputs or layer.out_features) > MAX_OUTPUTS:
        return {}
    has_own_bias = layer.bias is not None and layer.bias.requires_grad and not shares_weights(model, layer)
    outputs = (OutputLevel(),) * layer.out_features if has_own_bias and not ends.joined_outputs else ()
    zero = 0.0
    if settings.table is not None and not settings.table.classes:
        low, high = range_ends(settings.table.columns[settings.table.target])
        zero = (low + high) / (low - high)
    level = Level(layer=ends.last or "", outputs=outputs, zero=zero, is_tentative=not knows_loss)
    return {LEVEL: level.model_dump_json()}


def _may_have_squared_error(task: Task, model: nn.Module, *, knows_loss: bool) -> bool:
    if not knows_loss:  # the first look will show it
        return any(isinstance(layer, TargetScaling) for layer in model.modules())
    widths = {layer.out_features for layer in model.modules() if isinstance(layer, nn.Linear)}
    device = task.device or find_module_device(model)
    return any(has_squared_error(task, width, device) for width in sorted(widths) if width <= MAX_OUTPUTS)


def has_squared_error(task: Task, outputs: int, device: str) -> bool:
    """Return whether the loss's optimum is the mean, so that the residuals should add up to 0."""
    distance = probe_distance(task, outputs, device)
    return distance is not None and distance.is_squared_error


def start_predicting(model: nn.Module) -> None:
    """Put a round's module into evaluation mode, so that its residuals are those of the model that the user gets."""
    for layer in model.eval().modules():
        if isinstance(layer, nn.RNNBase):  # cuDNN differentiates it only in training mode
            layer.train()
            layer.dropout = 0.0
