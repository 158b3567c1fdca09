"""Load, build and save the base model onto which an exported PEFT adapter is loaded. `peft_export` calls this.

PEFT builds the base from the name in adapter_config.json. That base can differ from the task's: a published encoder
defaults to two classes, may lack the task's padding token, and gets random values for missing layers. If it differs,
the task's own base is exported with the adapter.
"""

import json
from pathlib import Path
from typing import Any

import torch

from fedbucket.networks.pytorch.peft.peft_models import CONFIG, Adapted, find_adapted
from fedbucket.networks.pytorch.user_task.task import Task

BASE_FOLDER = "base"
# These settings change a classifier's predictions without changing its weights.
_DECISIVE_SETTINGS = ("id2label", "pad_token_id")
# The values of `init_lora_weights` that leave the base unchanged. Others, such as PiSSA, move a part of the base's
# weights into the adapter.
_BASE_PRESERVING_INITS = (True, False, "gaussian", "eva", "orthogonal")
# The trained model is built with seed 0. A base from another seed reveals whether the adapter relies on random weights.
_OTHER_SEED = 1


def is_classifier(adapted: Adapted) -> bool:
    """Return whether the base is a Hugging Face classifier."""
    return type(adapted.base).__name__.endswith("Classification")


def load_published_base(adapted: Adapted) -> Any | None:
    """Load the base by its published name, from local files.

    None is returned if the base has no name, cannot be loaded, or is a classifier with different settings.
    """
    base = adapted.base
    if adapted.base_name is None or not hasattr(base, "from_pretrained"):
        return None
    try:
        published = type(base).from_pretrained(
            adapted.base_name, dtype=base.dtype, revision=adapted.config.revision or "main", local_files_only=True
        )
    except OSError, RuntimeError, TypeError, ValueError:
        return None
    has_same_settings = all(
        getattr(base.config, key, None) == getattr(published.config, key, None) for key in _DECISIVE_SETTINGS
    )
    if is_classifier(adapted) and not has_same_settings:
        return None
    return published


def build_plain_base(task: Task) -> Any:
    """Return the base as the task builds it, before PEFT changed it. Random weights get new values."""
    from peft.tuners.tuners_utils import BaseTunerLayer
    from peft.utils import AuxiliaryTrainingWrapper

    adapted = find_adapted(task, task.model(_OTHER_SEED))
    base = adapted.base
    for name, layer in reversed(list(base.named_modules())):  # unwrap inner layers before the layers that hold them
        if isinstance(layer, BaseTunerLayer):
            if _changes_base(adapted):
                layer.merge()  # add back the part of the weights that the initialisation moved into the adapter
            base.set_submodule(name, layer.get_base_layer())
        elif isinstance(layer, AuxiliaryTrainingWrapper):
            base.set_submodule(name, layer.original_module)
    # If the adapter was added in place, without PEFT's wrapper around the model, it is still registered with the base.
    # Transformers would then save only that adapter.
    if not adapted.is_wrapped and hasattr(base, "delete_adapter"):
        for name in list(base.peft_config):
            base.delete_adapter(name)
    vars(base).pop("peft_config", None)
    return base


def build_trained_base(task: Task, adapted: Adapted) -> Any:
    """Return the base without PEFT's layers, but with the trained model's weights, including randomly drawn ones."""
    base = build_plain_base(task)
    state = base.state_dict()
    with torch.no_grad():
        for name, tensor in adapted.base.state_dict().items():
            # PEFT keeps each layer that it wraps in the attribute `base_layer` or `original_module`.
            plain_name = name.replace(".base_layer.", ".").replace(".original_module.", ".")
            # After an initialisation such as PiSSA, keep the whole weight that `build_plain_base` has restored.
            was_changed_by_peft = ".base_layer.weight" in name and _changes_base(adapted)
            if plain_name in state and not was_changed_by_peft:
                state[plain_name].copy_(tensor)
    return base


def save_base(base: Any, written: Path, final: Path) -> None:
    """Save a base beside its adapter, and point the adapter's configuration to it.

    Args:
        written: the temporary folder with the saved adapter.
        final: the folder to which the files will be moved. Its absolute path is recorded, because PEFT would resolve a
            relative path from the working directory.
    """
    base.save_pretrained(str(written / BASE_FOLDER))
    config = json.loads((written / CONFIG).read_text(encoding="utf-8"))
    config |= {"base_model_name_or_path": str(final.resolve() / BASE_FOLDER), "revision": None}
    (written / CONFIG).write_text(json.dumps(config, indent=2, sort_keys=True), encoding="utf-8")


def names_own_base(folder: Path) -> bool:
    """Return whether the adapter in `folder` was exported with a base."""
    config = json.loads((folder / CONFIG).read_text(encoding="utf-8"))
    return bool(config["base_model_name_or_path"] == str(folder.resolve() / BASE_FOLDER))


def _changes_base(adapted: Adapted) -> bool:
    return getattr(adapted.config, "init_lora_weights", True) not in _BASE_PRESERVING_INITS
