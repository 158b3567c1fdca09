"""Find the PEFT adapter in a task's model, however it was attached, and read and write its weights."""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.nn import Module

from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol import shell
from fedbucket.protocol.errors import TaskError

CONFIG = "adapter_config.json"
WEIGHTS = "adapter_model.safetensors"
OTHER_WEIGHTS = "other_weights.safetensors"  # the file for trained weights outside the adapter, such as a custom head

_FILE_PREFIX = "base_model.model."  # the prefix of the tensor names in an adapter's file
# The possible names of the output layer, by PEFT's task type.
_HEADS = {"SEQ_CLS": ("classifier", "score"), "TOKEN_CLS": ("classifier", "score"), "QUESTION_ANS": ("qa_outputs",)}


@dataclass(frozen=True)
class Adapted:
    """The part of a task's model that has an adapter.

    Attributes:
        prefix: the prefix of this part's weight names in the whole model.
        model: a PeftModel, or a model that `add_adapter` or `inject_adapter_in_model` changed in place.
        name: the name of the active adapter.
    """

    prefix: str
    model: Any
    name: str

    @property
    def config(self) -> Any:
        """The adapter's PeftConfig."""
        return self.model.peft_config[self.name]

    @property
    def is_wrapped(self) -> bool:
        """Whether `model` is a PeftModel."""
        from peft import PeftModel

        return isinstance(self.model, PeftModel)

    @property
    def base(self) -> Any:
        """The base model, with the adapter's layers in it."""
        if self.is_wrapped:
            return self.model.get_base_model()
        return self.model

    @property
    def base_name(self) -> str | None:
        """The name or folder that the base was loaded from; None if the task builds it."""
        return self.config.base_model_name_or_path or getattr(self.base, "name_or_path", None) or None

    def collect_weights(self) -> dict[str, Tensor]:
        """Return the tensors of the adapter's file: all that PEFT saves, and every other trained weight of the base."""
        from peft import get_peft_model_state_dict

        saved = get_peft_model_state_dict(self.model, adapter_name=self.name)
        if not self.is_wrapped:
            saved = {_FILE_PREFIX + name: tensor for name, tensor in saved.items()}
        # Prompt learning holds the base model directly. Other methods wrap it, which adds "model." to its names.
        prefix = "base_model." if self.config.is_prompt_learning else _FILE_PREFIX
        addresses = {tensor.data_ptr() for tensor in saved.values()}  # PEFT renames tensors, so match them by memory
        heads = _HEADS.get(self.config.task_type, ())  # PEFT expects them in the file, trained or not
        for name, weight in self.base.named_parameters():
            top_layer, _, _ = name.partition(".")
            is_needed = weight.requires_grad or top_layer in heads
            is_missing = is_needed and weight.data_ptr() not in addresses
            # An `original_module` is a layer that PEFT has replaced with a trained copy.
            if is_missing and ".original_module." not in name:
                saved.setdefault(prefix + name, weight.detach())
        return dict(saved)

    def load_weights(self, weights: Mapping[str, Tensor]) -> None:
        """Load tensors that are named as in an adapter's file. This is the inverse of `collect_weights`."""
        from peft import set_peft_model_state_dict

        renamed = dict(weights)
        if not self.is_wrapped:
            renamed = {name.removeprefix(_FILE_PREFIX): tensor for name, tensor in weights.items()}
        set_peft_model_state_dict(self.model, renamed, self.name)

    def write(self, folder: Path) -> None:
        """Write the adapter into a folder, where `PeftModel.from_pretrained` finds it without further arguments."""
        from safetensors.torch import save_file

        weights = {}
        for name, tensor in self.collect_weights().items():
            # safetensors refuses tensors that are not contiguous, or that share memory.
            weights[name] = tensor.detach().cpu().contiguous().clone()
        save_file(weights, folder / WEIGHTS, {"format": "pt"})
        config = deepcopy(self.config)
        config.inference_mode = True
        config.base_model_name_or_path = self.base_name
        auto_mapping = None
        if config.task_type is None:  # PEFT then needs the base's class to load the model automatically
            base_class = type(self.base)
            auto_mapping = {"base_model_class": base_class.__name__, "parent_library": base_class.__module__}
        config.save_pretrained(str(folder), auto_mapping_dict=auto_mapping)


def has_adapter(module: Module) -> bool:
    """Return whether a model has a PEFT adapter, without importing PEFT."""
    return any(hasattr(part, "peft_config") for part in module.modules())


def find_adapted(task: Task, module: Module) -> Adapted:
    """Return the model's one adapter; raises TaskError if it has none, or several."""
    try:
        import peft
    except ModuleNotFoundError as error:
        raise TaskError(f"{error.name} is missing: {shell.pip_install('lora')}") from error
    parts: dict[str, Any] = {}
    for name, part in module.named_modules():
        prefix = f"{name}." if name else ""
        # Unlike `hasattr`, `vars` does not match a wrapper that only forwards the attribute to the model inside it.
        is_adapted = isinstance(part, peft.PeftModel) or "peft_config" in vars(part)
        is_nested = any(prefix.startswith(outer_prefix) for outer_prefix in parts)
        if is_adapted and not is_nested:
            parts[prefix] = part

    adapters = []
    for prefix, part in parts.items():
        adapters += [Adapted(prefix, part, name) for name in _list_active_adapters(part)]
    if len(adapters) != 1:
        raise TaskError(
            f"{task.path}: expected one active adapter in model(), from get_peft_model() or add_adapter(), found "
            f"{len(adapters)}. `fedbucket.load` loads any model"
        )
    return adapters[0]


def _list_active_adapters(model: Any) -> list[str]:
    from peft.tuners.tuners_utils import BaseTunerLayer

    layers = [layer for layer in model.modules() if isinstance(layer, BaseTunerLayer)]
    if not layers:  # prompt learning changes no layer
        return list(getattr(model, "active_adapters", ()))
    return sorted({name for layer in layers for name in layer.active_adapters})
