"""Export a PEFT adapter for `export --to peft`, after checking that it gives the trained model's outputs.

The *base* is the model to which the adapter is attached. It is exported too if a user could not otherwise rebuild it.
"""

import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import lru_cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch.nn import Module

from fedbucket.files import private_scratch, require_replaceable
from fedbucket.networks.pytorch.model_weights.weights import arrays_of, list_floating
from fedbucket.networks.pytorch.peft.peft_base import (
    build_plain_base,
    build_trained_base,
    is_classifier,
    load_published_base,
    save_base,
)
from fedbucket.networks.pytorch.peft.peft_comparison import find_difference
from fedbucket.networks.pytorch.peft.peft_models import CONFIG, OTHER_WEIGHTS, Adapted, find_adapted
from fedbucket.networks.pytorch.privacy.batch_norm import convert_batch_norms
from fedbucket.networks.pytorch.user_task.task import Task, seed_torch
from fedbucket.networks.tasks.normalisation import GROUPS
from fedbucket.output_kinds import NOTHING, read_json_object
from fedbucket.protocol import system
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import NOT_COVERED, PERSONALIZED, PRIVACY
from fedbucket.protocol.settings.train import BatchNormChoice
from fedbucket.protocol.weights import layout
from fedbucket.scratch import staging_folder

# A trial export adds noise with this standard deviation in place of training, because an untrained adapter often has no
# effect at all.
_TRIAL_NOISE_SD = 0.05
# A user who loads the base does not get the random weights that it had in training. To imitate that, the comparison
# builds the base with a different seed.
_COMPARISON_SEED = 2


def save_adapter(
    task: Task, module: Module, folder: Path, personalized_for: str | None = None, exchanged: Collection[str] = ()
) -> list[str]:
    """Write a model's adapter as `PeftModel.from_pretrained` reads it; return the names of the other trained weights.

    The weights outside the adapter are written to `OTHER_WEIGHTS` in the same folder.

    Args:
        personalized_for: the client whose personalised model this is. The weight files are then marked as personalised,
            and only their owner can read the files.
        exchanged: the tensor names in the study's weight file. They include any frozen weights that were drawn at
            random, which must be exported like trained weights.

    Raises:
        TaskError: the adapter would not give the model's outputs. No file is written.
    """
    adapted = find_adapted(task, module)
    exported_names = {*list_floating(module), *exchanged}
    exported = {name: tensor for name, tensor in module.state_dict().items() if name in exported_names}
    other_weights = {name: tensor for name, tensor in exported.items() if not name.startswith(adapted.prefix)}
    folder.mkdir(parents=True, exist_ok=True)
    with staging_folder(folder) as scratch, _quiet():  # only its owner can enter the staging folder
        needs_base = _write_and_compare(task, adapted, scratch)
        if needs_base:
            with task.blamed("saving the base"):
                save_base(build_trained_base(task, adapted), scratch, folder)
        if other_weights:
            (scratch / OTHER_WEIGHTS).write_bytes(layout.dump(arrays_of(other_weights), metadata={}))
        _require_own_files(scratch, folder)
        (folder / OTHER_WEIGHTS).unlink(missing_ok=True)  # an earlier export may have left one
        _move_files(scratch, folder, personalized_for)
    return list(other_weights)


@lru_cache(maxsize=1)  # the clients of a local run share a task
def warn_of_failing_export(task: Task, batch_norm: BatchNormChoice | None = None) -> tuple[str, ...]:
    """Return a warning if the task's adapter could not be exported after training. No data are used.

    Args:
        batch_norm: `train.batch_norm` if the study uses differential privacy; None otherwise.
    """
    module = task.model(seed=0)
    if batch_norm is not None:
        convert_batch_norms(module, batch_norm)
    with torch.no_grad():
        for weight in module.parameters():
            if weight.requires_grad:
                weight.add_(torch.randn_like(weight), alpha=_TRIAL_NOISE_SD)
    try:
        with private_scratch() as scratch, _quiet():
            _write_and_compare(task, find_adapted(task, module), scratch)
    except TaskError as error:
        return (f"`export --to peft` will refuse this model after training: {error}",)
    return ()


def _write_and_compare(task: Task, adapted: Adapted, folder: Path) -> bool:
    """Write the adapter, and return whether its base must be exported too.

    The adapter is first tried on the base that a user could get without an export: the published model, or a new build
    by the task. If that does not reproduce the trained model, it is tried on the trained model's own base.

    Raises:
        TaskError: the adapter does not reproduce the model, even with an exported base.
    """
    has_converted_batch_norm = any(hasattr(layer, GROUPS) for layer in adapted.base.modules())
    if has_converted_batch_norm:
        raise TaskError(
            f"{task.path}: its batch normalisation is converted to GroupNorm, which a PEFT adapter cannot record: "
            'use `fedbucket.load`, or train with train.batch_norm = "stored"'
        )
    with task.blamed("saving the adapter"):
        adapted.write(folder)

    def compare(build: Callable[[], Any]) -> str | None:
        """Load the adapter onto the base from `build`, and describe any difference from the trained model."""
        seed_torch(_COMPARISON_SEED)
        with task.blamed("building the adapter's base"):
            base = build()
        if base is None:
            return "its base cannot be loaded by name"
        return find_difference(adapted, base, folder)

    can_save_base = hasattr(adapted.base, "save_pretrained")
    is_loaded_by_name = False
    if can_save_base:
        # A Hugging Face classifier without a published name fails the comparison by name, so its base is exported.
        is_loaded_by_name = adapted.base_name is not None or is_classifier(adapted)
    if is_loaded_by_name:
        difference = compare(partial(load_published_base, adapted))
    else:
        difference = compare(partial(build_plain_base, task))
    if difference is None:
        return False
    if can_save_base:
        difference = compare(partial(build_trained_base, task, adapted))
        if difference is None:
            return True
    raise TaskError(
        f"{task.path}: the exported adapter would not reproduce the model: {difference}. {_suggest_remedy(adapted)}. "
        "`fedbucket.load` gives the trained model in any case"
    )


def _suggest_remedy(adapted: Adapted) -> str:
    method = getattr(adapted.config, "init_lora_weights", True)  # True selects PEFT's default initialisation
    # Unlike "gaussian", most named methods derive the adapter from the base's weights or from data.
    if isinstance(method, str) and method != "gaussian":
        return f'PEFT must repeat init_lora_weights="{method}" exactly when it loads an adapter: use True or "pissa"'
    return "Build the same base in every call of model(), and change the adapter only through its config"


@contextmanager
def _quiet() -> Iterator[None]:
    """Hide what transformers and PEFT print about the trial copies of a model, and keep torch's random state."""
    logging: Any = import_module("transformers").logging
    verbosity = logging.get_verbosity()
    has_bar = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        with warnings.catch_warnings(action="ignore"), torch.random.fork_rng(devices=[]):
            yield
    finally:
        logging.set_verbosity(verbosity)
        if has_bar:
            logging.enable_progress_bar()


def _require_own_files(scratch: Path, folder: Path) -> None:
    """Raise OutputRefused if a file is in the way, unless the folder holds an earlier adapter."""
    if (folder / CONFIG).is_file() and "peft_type" in read_json_object(folder / CONFIG):
        return
    for file in [*scratch.rglob("*"), scratch / OTHER_WEIGHTS]:
        require_replaceable(folder / file.relative_to(scratch), NOTHING._replace(noun="part of an earlier adapter"))


def _move_files(scratch: Path, folder: Path, personalized_for: str | None) -> None:
    files = [path for path in scratch.rglob("*") if path.is_file()]
    for file in files:
        if personalized_for is not None:
            _mark_personalized(file, personalized_for)
        target = folder / file.relative_to(scratch)
        target.parent.mkdir(exist_ok=True, parents=True)
        file.replace(target)


def _mark_personalized(file: Path, client: str) -> None:
    from safetensors.torch import load, save

    if file.suffix == ".safetensors":
        metadata = {"format": "pt", PERSONALIZED: client, PRIVACY: NOT_COVERED}
        file.write_bytes(save(load(file.read_bytes()), metadata))
    system.restrict_to_owner(file)
