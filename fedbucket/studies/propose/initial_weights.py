"""Continue a study from an earlier study's final model, and find out where a study's weights come from."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedbucket.learners.kinds import kind_of
from fedbucket.networks.tasks.tensor_roles import list_untrained
from fedbucket.networks.tasks.training_plan import add_training_plan
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.origins import Origin
from fedbucket.protocol.consortium.records import Opening
from fedbucket.protocol.deletions import require_not_deleted
from fedbucket.protocol.documents import find, sha256
from fedbucket.protocol.errors import (
    DifferentContent,
    InvalidDocument,
    InvalidTensorFile,
    NotFound,
    RunStopped,
    SettingsError,
)
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.earlier_training import follow_origins, trace_origins, warn_of_earlier_training
from fedbucket.protocol.public import BASE, BUFFERS, make_buffer_metadata, parse_buffers, read_settings
from fedbucket.protocol.records import Finished
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.retired import require_reusable
from fedbucket.protocol.stores import ANY_SIZE, Store, exists
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.earlier_models import Weights, strip_scaling
from fedbucket.studies.propose.preparation import PreparedStudy
from fedbucket.wording import series


def continue_training(store: Store, prepared: PreparedStudy) -> tuple[PreparedStudy, Origin]:
    """Return a derived study that starts from the earlier study's final weights, and that origin.

    The new study's own initial model supplies the metadata, and the earlier one the names of the tensors. Nothing else
    that the earlier rounds have left in the final model, such as an optimizer's state, is taken over.

    Raises:
        SettingsError: the new study has another model, or one without trained weights.
        RunStopped: the earlier study has no trained final model.
        RetiredStudy: the earlier study has a method that was retired before 0.13.0.
    """
    assert prepared.derivation is not None, "only a derived study can continue"
    earlier = prepared.derivation.earlier
    settings = prepared.settings
    if earlier.uses_sums or settings.uses_sums:
        raise SettingsError("--continue", ["a model that is fitted from sums has no weights to continue: leave it out"])
    require_reusable(earlier)
    has_secret_holdout = earlier.table is not None and earlier.table.holdout == "secret"
    if has_secret_holdout and (earlier.uses_dp or settings.uses_dp):
        problem = "each private table study holds out other rows, so the model would be scored on its own training rows"
        raise SettingsError("--continue", [f"{problem}: leave it out, and set more rounds"])
    final_weights = layout.load(_read_trained_model(store, earlier))
    earlier_model = store.read(str(keys.InitialModel(earlier.name)), limit=ANY_SIZE)
    earlier_weights, new_weights = strip_scaling(earlier_model, prepared.model)  # the earlier study's scaling is kept
    earlier_description = _describe_model(earlier, earlier_model, earlier_weights)
    if earlier_description != _describe_model(settings, prepared.model, new_weights):
        problem = f"expected the same tensors and frozen weights as in {earlier.name}"
        if settings.table is not None:
            problem += ", and the same [table] and train.seed"
        raise SettingsError("--continue", [f"{problem}: undo that change, or leave out --continue"])

    weights = {name: final_weights[name] for name in layout.load(earlier_model)}
    initial_metadata = dict(layout.layout_of(prepared.model).metadata)
    buffers = parse_buffers(initial_metadata, settings.name) & weights.keys()
    initial_metadata.pop(BUFFERS, None)
    initial_metadata |= make_buffer_metadata(settings, buffers | list_untrained(settings, weights))
    metadata = add_training_plan(settings, weights, initial_metadata)
    model = layout.dump(weights, metadata)
    origin = Origin(source="final", study=earlier.name)
    notices = warn_of_trained_weights(store, settings, origin)
    kept = tuple(notice for notice in prepared.notices if notice.code != "unscaled-inputs")  # the units are set
    return replace(prepared, model=model, notices=kept).with_notices(notices), origin


def find_origin(store: Store, prepared: PreparedStudy, has_file: bool = False) -> Origin | None:
    """Return the origin of the weights that `prepare_study` chose; None for a model that is fitted from sums.

    Args:
        has_file: whether the request named a file of weights.
    """
    if prepared.settings.uses_sums:
        return None
    if prepared.derivation is not None:
        earlier = prepared.derivation.earlier.name
        if _has_initial_weights_of(store, earlier, prepared.model):
            inherited = find(store, str(keys.Origin(earlier)), Origin)
            if inherited is not None and inherited.source == "final":  # these weights are already trained
                return inherited
            return Origin(source="initial", study=earlier)
    if has_file or prepared.settings.is_external:
        return Origin(source="file")
    return Origin(source="task")


def find_file_origin(store: Store, settings: FederationSettings, file: Path) -> Origin:
    """Return a file's origin, with the study that its metadata name as having trained it, if that is in `store`."""
    try:
        metadata = layout.layout_of(file.read_bytes()).metadata
        origin = Origin(source="file", study=metadata.get("federation"))
    except InvalidTensorFile, OSError, ValueError:  # another format, or no study's name
        return Origin(source="file")
    study = origin.study
    if study is None or study == settings.name or metadata.get("round", "0") == "0":
        return Origin(source="file")
    # Members must not learn the names of another consortium's studies.
    if keys.consortium_of(study) == keys.consortium_of(settings.name) and exists(store, str(keys.Settings(study))):
        return origin
    return Origin(source="file")


def list_origin_notices(store: Store, prepared: PreparedStudy, origin: Origin | None) -> list[Notice]:
    """Return the notices on the weights that `find_origin` has described."""
    notices = warn_of_trained_weights(store, prepared.settings, origin)
    if origin is None or origin.source in ("task", "file") or prepared.derivation is None:
        return notices
    hint = f"To start from the final model of {prepared.derivation.earlier.name}, use --continue."
    return [Notice("proposed-setting", hint), *notices]


def warn_of_trained_weights(store: Store, settings: FederationSettings, origin: Origin | None) -> list[Notice]:
    """Warn of what the initial weights leave of the guarantee, and of the former sites whose data have trained them."""
    notices = warn_of_earlier_training(trace_origins(store, settings, origin))
    earlier_training = follow_origins(store, settings.name, origin)
    if earlier_training is None:
        return notices
    former_sites: set[str] = set()
    for study in earlier_training.studies:
        with suppress(InvalidDocument, NotFound, SettingsError):  # the chain ends at unreadable records
            former_sites.update(_list_contributors(store, study))
    former_sites.difference_update(settings.roster)
    if not former_sites:
        return notices
    warning = Notice(
        "former-site",
        f"The initial weights were trained on the data of {series(sorted(former_sites))}, which this study leaves out.",
        detail="The new model keeps what those weights have learned.",
        remedy="If those data must no longer be used, start from untrained weights, without --continue or --init.",
    )
    return [*notices, warning]


def _list_contributors(store: Store, study: str) -> list[str]:
    """Return the sites with which a study started."""
    opening = find(store, str(keys.Opening(study)), Opening) if keys.consortium_of(study) else None
    if opening is not None:
        return list(opening.ready)
    return list(read_settings(store, study).roster)


def _read_trained_model(store: Store, study: FederationSettings) -> bytes:
    require_not_deleted(store, study.name)
    finished = find(store, str(keys.Finished(study.name)), Finished)
    if finished is None:
        raise RunStopped(f"{study.name} has not finished, so it has no final model: see `fedbucket status`")
    if not kind_of(study).is_fitted(store, finished.round):
        raise RunStopped(f"{study.name} ended without training its model: leave out --continue")
    key = str(keys.Model(study.name, finished.round))
    model = store.read(key, limit=ANY_SIZE)
    if sha256(model) != finished.sha256:
        raise DifferentContent(f"{key} in {store.url} does not have the SHA-256 that finished.json names: restore it")
    return model


def _describe_model(settings: FederationSettings, model: bytes, weights: Weights) -> dict[str, object]:
    """Return what must be equal for one study's weights to mean the same in another."""
    description: dict[str, object] = {
        "tensors": {name: (array.dtype, array.shape) for name, array in weights.items()},
        "frozen weights": layout.layout_of(model).metadata.get(BASE),
    }
    if settings.table is not None:
        description["table"] = settings.table.without_labels()
        description["seed"] = settings.train.seed  # another seed may hold out rows that the weights were trained on
    return description


def _has_initial_weights_of(store: Store, earlier: str, model: bytes) -> bool:
    try:
        earlier_weights = layout.load(store.read(str(keys.InitialModel(earlier)), limit=ANY_SIZE))
    except NotFound:
        return False
    weights = layout.load(model)
    if weights.keys() != earlier_weights.keys():
        return False
    return all(np.array_equal(weights[name], earlier_weights[name]) for name in weights)
