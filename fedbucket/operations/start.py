"""The beginning of a federation: its first model, how loud the noise will be on it, and what the parent publishes."""

import logging
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.aggregator import rounds
from fedbucket.aggregator.studies import propose
from fedbucket.client.privacy.floor import noise_in_words, refuse_unreachable_tolerance
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.table_sums import task_mismatch
from fedbucket.exchange import keys
from fedbucket.exchange.consortium import list_member_lists
from fedbucket.exchange.errors import DifferentContent, InvalidTensorFile, SettingsError, TaskError
from fedbucket.exchange.public import BASE, name_buffers, read_settings
from fedbucket.exchange.settings import FederationSettings, differences
from fedbucket.exchange.stores import ANY_SIZE, Store
from fedbucket.exchange.weights import layout
from fedbucket.learners.arrays.kind import is_array_task
from fedbucket.learners.arrays.task import dump_initial_model, load_array_task
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.learners.model_file import PERSONALIZED, model_file
from fedbucket.learners.plans import describe_plan, learner_of, unused_settings

if TYPE_CHECKING:
    from fedbucket.learners.neural.task import Task

log = logging.getLogger(__name__)

_ZIPS = (b"PK\x03\x04", b"PK\x05\x06")  # how a zip begins, and with it what NumPy and PyTorch save; an empty one last
_ONE_ARRAY, _OLD_CHECKPOINT = b"\x93NUMPY", b"\x80\x02\x8a\x0a"  # a .npy, and a .pt of before PyTorch 1.6
_CONVERT = (
    'convert it to safetensors with python -c "import torch, safetensors.torch as s; '
    "s.save_file(torch.load('FILE.pt', weights_only=True), 'weights.safetensors')\", which executes no code from the "
    "file"
)
_WIDEST = 8  # bytes of a number
_SHOWN = 3  # columns in a sentence


def given_weights(path: Path) -> dict[str, NDArray[Any]]:
    """Return the weights in the file at `path`, a tied one under each name that the file's metadata tell.

    Of an archive of NumPy's (.npz) the names are those in it. `numpy.savez` numbers arrays without names: arr_0, arr_1.

    Raises:
        InvalidTensorFile: the file is of neither kind, or damaged, or nothing in it can be trained.
    """
    try:
        data = path.read_bytes()
        if data.startswith(_ONE_ARRAY):
            raise InvalidTensorFile("this is one array without a name: save named arrays with numpy.savez")
        if data.startswith(_OLD_CHECKPOINT):
            raise InvalidTensorFile(f"this is a PyTorch checkpoint, which can hold code: {_CONVERT}")
        if data.startswith(_ZIPS):
            weights, metadata = _archived(data), {}
        else:
            weights, metadata = layout.load(data), dict(layout.layout_of(data).metadata)
    except InvalidTensorFile as error:
        raise InvalidTensorFile(f"{path}: expected a safetensors file to start from: {error}") from error
    if PERSONALIZED in metadata:
        raise InvalidTensorFile(
            f"{path}: is a personalised model, which is not covered by differential privacy, and all parties can read "
            "model 0: start from the global model"
        )
    if unfit := [name for name, tensor in sorted(weights.items()) if not np.isfinite(tensor).all()]:
        raise InvalidTensorFile(f"{path}: expected finite weights to start from, got NaN or infinity in {unfit}")
    if not layout.count_floating(weights):
        kinds = {name: f"{each.dtype}{'' if each.size else ', empty'}" for name, each in sorted(weights.items())}
        held = ", ".join(f"{name} ({kind})" for name, kind in kinds.items()) or "no tensor at all"
        raise InvalidTensorFile(f"{path}: expected floating-point weights to train, got {held}")
    if "federation" in metadata:  # a model of ours has all names, and a federation may be called "weight"
        return weights
    # safetensors.torch.save_model leaves out all names of a tied weight but one, and notes them: left out → kept.
    aliases = {name: weights[kept] for name, kept in metadata.items() if kept in weights and name not in weights}
    return weights | aliases


def _archived(data: bytes) -> dict[str, NDArray[Any]]:
    """Return the arrays of an archive of NumPy's; nothing in it is ever unpickled."""
    try:
        with np.load(BytesIO(data), allow_pickle=False) as archive:
            if any(name.endswith("data.pkl") for name in archive.files):
                raise InvalidTensorFile(f"this is a PyTorch checkpoint, which can hold code: {_CONVERT}")
            found = {name: np.asarray(archive[name]) for name in archive.files}
    except InvalidTensorFile:
        raise
    except Exception as error:  # of any kind: a damaged zip fails in zlib, in zipfile or in NumPy's tokenizer
        raise InvalidTensorFile(f"a zip file that is not a NumPy archive: {error}") from error
    if others := [name for name, each in found.items() if each.dtype.kind not in "biuf" or each.itemsize > _WIDEST]:
        raise InvalidTensorFile(
            f"expected numbers of at most 64 bits, got something else in {', '.join(others)}: remove those arrays"
        )
    return {name: each.astype(each.dtype.newbyteorder("="), copy=False) for name, each in found.items()}


def given_model(path: Path, settings: FederationSettings) -> bytes:
    """Return global model 0 with the weights in the file at `path`; raises InvalidTensorFile, OSError."""
    if settings.uses_sums:
        return first_table_model(settings, path)
    if _find_adapter(path) is not None:
        raise InvalidTensorFile(f"{path}: is a PEFT adapter: pass --task too, whose model() it is loaded into")
    weights = given_weights(path)
    if "arr_0" in weights:
        raise InvalidTensorFile(f"{path}: has numbers in place of names: pass --task, which supplies the names")
    # Without a task, only the statistics of PyTorch's own normalisation layers are known to be buffers.
    buffers = name_buffers(settings, (name for name in weights if name.endswith(("running_mean", "running_var"))))
    return layout.dump(weights, {"federation": settings.name, "round": "0"} | _base(path.read_bytes()) | buffers)


def first_model(task: Path, settings: FederationSettings, given: Path | None = None) -> bytes:
    """Return global model 0 as the task module at `task` initialises it, from the settings' seed.

    Args:
        given: a weight file to start from in place of the initial weights; it is held against the task's model.

    Raises:
        TaskError: the task is not sound, or its model is not that of the given weights.
        InvalidTensorFile: from `given_weights`.
        SettingsError: torch is not installed here.
    """
    if settings.uses_sums:
        if task not in BUILT_IN.values():
            raise task_mismatch(settings, str(task))
        return first_table_model(settings, given)
    if is_array_task(task):
        weights = given_weights(given) if given else None
        return dump_initial_model(load_array_task(task, settings.table), settings, weights)
    try:
        from fedbucket.learners.neural.task import (
            load_task,  # imports torch, which no other command of the parent's needs
        )
    except ModuleNotFoundError as error:
        missing = f"{error.name} is missing: pip install 'fedbucket[client]', or start from weights with --init"
        raise SettingsError(str(task), [missing]) from error
    return first_model_of(load_task(task, settings.table), settings, given)


def first_table_model(settings: FederationSettings, given: Path | None = None) -> bytes:
    """Return global model 0 of a table model that is fitted from sums; raises SettingsError for `given` weights."""
    if given is not None:
        raise SettingsError(
            str(given),
            [
                "this table model learns its encoding in its first rounds and cannot start from given weights: leave "
                "out --init and pass --task table, or propose another model with `fedbucket new --model`"
            ],
        )
    return model_file(settings, learner_of(settings).initial_state(), {"federation": settings.name, "round": "0"})


def first_model_of(task: "Task", settings: FederationSettings, given: Path | None = None) -> bytes:
    """Return what `first_model` does, for a task that is loaded."""
    from fedbucket.learners.neural.local_training import initial_model  # here and not above: it imports torch

    if given is not None and (adapter := _find_adapter(given)) is not None:
        from fedbucket.learners.neural.peft_adapters import load_adapter
        from fedbucket.learners.neural.training import derive_seed

        module = task.model(derive_seed(settings.train.seed, "initial weights"))
        return initial_model(task, settings, load_adapter(task, module, adapter))
    model = initial_model(task, settings, given_weights(given) if given else None)
    if given is not None:
        refuse_other_base(given, model)
    return model


def _find_adapter(path: Path) -> Path | None:
    """Return the folder of a PEFT adapter, given that folder or its weight file; None for any other file."""
    return path if path.is_dir() else path.parent if path.name == "adapter_model.safetensors" else None


def refuse_other_base(given: Path, model: bytes) -> None:
    """Raise TaskError if the weights in the file at `given` were trained on another base than that of `model`."""
    expected, found = _base(model), _base(given.read_bytes())
    if found not in ({}, expected):
        raise TaskError(
            f"{given} was trained on another base: SHA-256 {found[BASE][:16]}…, the task's model() freezes "
            f"{expected.get(BASE, 'nothing')[:16]}…"
        )


def _base(file: bytes) -> dict[str, str]:
    """Return what a weight file says of the weights that it lacks since they are frozen; empty if it lacks none."""
    if file.startswith(_ZIPS):
        return {}
    metadata = layout.layout_of(file).metadata
    return {BASE: metadata[BASE]} if BASE in metadata else {}


def noise_of(settings: FederationSettings, model: bytes) -> str | None:
    """Say how loud the noise will be, before any budget is spent on it; None where that is not known.

    Raises:
        PrivacyError: no client could release so many weights under these settings.
        SettingsError: stop.tolerance lies below what noise alone moves the model by.
    """
    if settings.uses_sums:
        for round_ in range(settings.total_rounds):
            mechanism_of(settings, max(settings.client, key=lambda entry: entry.examples).id, round_)
        return describe_plan(settings)
    weights = layout.load(model)
    for client in settings.roster:
        if (mechanism := mechanism_of(settings, client)) is not None:
            mechanism.refuse_impossible_release(weights)
    refuse_unreachable_tolerance(settings, weights)
    return noise_in_words(settings, layout.count_floating(weights))


def describe_absences(settings: FederationSettings) -> str:
    """Return how many clients a round can do without, and what happens beyond that."""
    quorum, asked = settings.round.quorum, settings.asked
    absent = f"{asked - quorum} of {asked} clients may be absent from a round (quorum {quorum})"
    if settings.study is None:
        return f"{absent}; otherwise the round is void."
    approvals = "Every client" if settings.secure_aggregation else "A quorum"
    return (
        f"{absent}; otherwise the round waits, for up to {settings.study.wait / 86400:.3g} days. {approvals} must "
        "approve before anyone is charged."
    )


def initial_model_from(store: Store, earlier: str, settings: FederationSettings) -> bytes:
    """Return the initial weights of an earlier study as global model 0 of this one."""
    model = store.read(str(keys.InitialModel(earlier)), limit=ANY_SIZE)
    return layout.dump(layout.load(model), {**layout.layout_of(model).metadata, "federation": settings.name})


def learned_without_noise(settings: FederationSettings) -> str | None:
    """Say whose ranges and levels are somebody's data, in a federation that promises privacy; None for no column."""
    if settings.guarantee is None or settings.table is None or not (names := settings.table.learned):
        return None
    named = ", ".join(names[:_SHOWN]) + (f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else "")
    return (
        f"table.learned: the ranges or levels of {named} come from data, and no ε covers them: let `fedbucket "
        "statistics` replace them, or agree on public ones and remove the names from table.learned"
    )


def other_than(store: Store, settings: FederationSettings) -> str:
    """Return what differs between the federation of that name in `store` and the one with these settings."""
    if found := differences(settings, read_settings(store, settings.name)):
        return "different settings: " + "; ".join(found)
    return "the same settings but a different initial model"


def start(store: Store, settings: FederationSettings, model: bytes) -> list[str]:
    """Begin the federation, or find it begun in the same way; return the keys that were published.

    Raises:
        DifferentContent: the bucket holds another federation of that name; nothing of it was changed.
        SettingsError: the settings would publish what was learned from data, in a federation that promises privacy.
    """
    if told := learned_without_noise(settings):
        raise SettingsError(settings.name, [told])
    for warning in unused_settings(settings):
        log.warning("warning: %s", warning)
    if settings.study is None and list_member_lists(store, settings.name):
        raise SettingsError("name", [f"{settings.name} is a consortium in {store.url}: choose another name"])
    try:
        if settings.study is not None:
            return propose(store, settings, model)
        rounds.start(store, settings, model)
    except DifferentContent as error:
        raise DifferentContent(
            f"{error}: {settings.name} was started with {other_than(store, settings)}; a federation cannot be "
            "changed: give this one another name"
        ) from error
    return [str(keys.Settings(settings.name)), str(keys.Model(settings.name, 0))]
