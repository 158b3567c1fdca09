"""Read an adapter in the format of Hugging Face PEFT, as initial weights."""

from pathlib import Path

from torch.nn import Module

from fedbucket.networks.pytorch.peft.peft_models import OTHER_WEIGHTS, WEIGHTS, find_adapted
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.model_file import PERSONALIZED

# These settings of an adapter determine how its weights are scaled, so they must equal those of the task's model.
_SCALING_SETTINGS = ("peft_type", "r", "lora_alpha", "use_rslora", "use_dora", "rank_pattern", "alpha_pattern")


def load_adapter(task: Task, module: Module, folder: Path) -> None:
    """Load the adapter in `folder` into the task's model.

    Raises:
        InvalidTensorFile: the folder has no adapter in safetensors form. A pickled one is never read.
        TaskError: the task's model has no adapter, or one with other layers or scaling.
    """
    adapted = find_adapted(task, module)
    # PEFT is optional, so it is imported only once the model is known to have an adapter.
    import peft
    from safetensors import SafetensorError
    from safetensors.torch import load_file

    try:
        adapter_weights = load_file(folder / WEIGHTS)
        config = peft.PeftConfig.from_pretrained(str(folder.resolve()))
        if (folder / OTHER_WEIGHTS).exists():  # trained weights outside the adapter, such as a custom head
            other_weights = load_file(folder / OTHER_WEIGHTS)
        else:
            other_weights = {}
    except (OSError, SafetensorError, ValueError, TypeError) as error:
        raise InvalidTensorFile(f"{folder}: expected {WEIGHTS} and adapter_config.json: {error}") from error

    model_weights = adapted.collect_weights()
    differences = []
    for name in _SCALING_SETTINGS:
        in_file = getattr(config, name, None)
        in_model = getattr(adapted.config, name, None)
        if in_file != in_model:
            differences.append(f"{name} is {in_file}, model() has {in_model}")
    unmatched_names = sorted(adapter_weights.keys() ^ model_weights.keys())
    unmatched_names += sorted(other_weights.keys() - module.state_dict().keys())
    if unmatched_names:
        differences.append(
            f"{len(unmatched_names)} tensors are only in the adapter or only in model(), such as {unmatched_names[0]}"
        )
    if differences:
        raise TaskError(f"the adapter in {folder} does not match {task.path}: {'; '.join(differences)}")
    with task.blamed(f"loading the adapter in {folder}"):  # turns an error into a TaskError
        adapted.load_weights(adapter_weights)
        module.load_state_dict(other_weights, strict=False)


def is_personalized(folder: Path) -> bool:
    """Return whether the adapter in `folder`, which `load_adapter` has read, was exported from a personalised model."""
    from safetensors import safe_open

    for path in filter(Path.is_file, (folder / WEIGHTS, folder / OTHER_WEIGHTS)):
        with safe_open(path, "pt") as file:  # type: ignore[no-untyped-call, unused-ignore]
            metadata = file.metadata() or {}
            if PERSONALIZED in metadata:
                return True
    return False
