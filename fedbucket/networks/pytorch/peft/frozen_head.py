"""Refuse a new study whose adapter would train beneath a random, frozen output layer.

PEFT freezes every layer but the adapter's. It trains a classifier's new head only if the configuration names it.
"""

from typing import Any

from torch import nn

from fedbucket.networks.pytorch.model_weights.pretrained_layers import list_pretrained
from fedbucket.networks.pytorch.peft.peft_models import has_adapter
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.settings.strategy import Pretrained
from fedbucket.protocol.visible import escape_invisible

_LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)


def require_trained_head(task: Task, module: nn.Module, choice: Pretrained = None) -> None:
    """Raise UnsupportedModel if a model has a PEFT adapter, and its last layer is frozen and looks untrained."""
    layers = [(name, layer) for name, layer in module.named_modules() if isinstance(layer, _LAYERS)]
    if not layers or not has_adapter(module):
        return
    name, head = layers[-1]  # an adapter's layers, and PEFT's trained copy, come after the layer that they replace
    if any(weight.requires_grad for weight in head.parameters()) or _belongs_to_base(head, module):
        return
    tensors = list(head.named_parameters(name))
    if not list_pretrained(tensors) and not list_pretrained(tensors, choice):  # names may omit what is frozen
        short_name = escape_invisible(name.rpartition("base_model.model.")[2])
        raise UnsupportedModel(
            f"{task.path}: the model's last layer, {short_name}, looks random, and PEFT has frozen it, so it would "
            'stay random. Pass task_type="SEQ_CLS" to LoraConfig for a classifier of texts, or '
            f'modules_to_save=["{short_name}"] for any model'
        )


def _belongs_to_base(layer: nn.Module, module: nn.Module) -> bool:
    """Return whether a layer is part of a Hugging Face model's backbone, or predicts its tokens."""
    for part in module.modules():
        is_transformer = hasattr(type(part), "base_model_prefix")  # PEFT's wrappers only forward the attribute
        if is_transformer:
            model: Any = part
            if layer is model.get_output_embeddings() or layer in model.base_model.modules():
                return True
    return False
