"""Save a finished federation's model on a client's machine."""

import logging
from pathlib import Path

from fedbucket.client import consent
from fedbucket.files import replacing, write_file
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.outsiders import store_outsiders
from fedbucket.output_kinds import json_like
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find, sha256
from fedbucket.protocol.errors import FedbucketError, InvalidTensorFile, StoreUnavailable
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.records import Best, Finished
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.stores import ANY_SIZE, Store
from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.content.reader import read_findings
from fedbucket.reports.render.text import one_line
from fedbucket.reports.runs.saved_origins import save_origins

log = logging.getLogger(__name__)

# If a folder already holds a different model, the new model goes into a subfolder named by this many digest digits.
_FOLDER_DIGITS = 12


def save_final_model(client: ClientSettings, folder: Path, parent: Store, finished: Finished, federation: str) -> None:
    """Save the model, its settings and its origins in `folder`/FEDERATION, and log its path, evaluation and warnings.

    If the parent has recorded which round's model had the best metric, that model is saved too.

    A permanent failure is only logged: the client's part has succeeded, and the model stays in the parent's bucket.

    Raises:
        StoreUnavailable: a later attempt may succeed.
    """
    # `model_name` and `key` are updated before each step, so that the warning below names the object that failed.
    model_name = "final model"
    key = str(keys.Model(federation, finished.round))
    try:
        settings = read_settings(parent, federation)
        consent.check(client, federation, settings)  # raises unless these are the settings that the client agreed to
        if not kind_of(settings).has_model:  # such as a study that only computes statistics
            return
        study_folder = _choose_folder(folder / federation, finished)
        _save_final(settings, study_folder, parent, finished)

        model_name = "best model"
        key = str(keys.Best(federation))
        best = find(parent, key, Best)
        if best is not None:
            key = str(keys.Model(federation, best.round))
            _save_best(study_folder, parent, settings, best)
    except StoreUnavailable:
        raise
    except (FedbucketError, OSError) as error:
        advice = f"it is {key} in {parent.url}"
        if isinstance(error, OSError):
            advice += "; name another folder with --out"
        log.warning("%s: the %s was not saved: %s; %s", federation, model_name, escape_invisible(str(error)), advice)


def _choose_folder(folder: Path, finished: Finished) -> Path:
    """Return `folder`, or a subfolder if it has the model of an earlier federation with the same name."""
    path = folder / "model.safetensors"
    if path.is_file() and sha256(path.read_bytes()) != finished.sha256:
        return folder / finished.sha256[:_FOLDER_DIGITS]
    return folder


def _save_best(folder: Path, parent: Store, settings: FederationSettings, best: Best) -> None:
    federation = settings.name
    data = parent.read(str(keys.Model(federation, best.round)), limit=ANY_SIZE)
    path = folder / "best.safetensors"
    if path.is_file() and path.read_bytes() != data:  # keep the model of an earlier federation with this name
        path = folder / sha256(data)[:_FOLDER_DIGITS] / path.name
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as draft:
        draft.write_bytes(data)
    save_origins(path, data, parent, settings)
    log.info("%s: the model after round %d had the best %s: %s", federation, best.round, best.metric, path)


def _save_final(settings: FederationSettings, folder: Path, parent: Store, finished: Finished) -> None:
    """Verify the final model's digest, save the model and its settings if not yet saved, and log its findings."""
    kind = kind_of(settings)
    digest = finished.sha256
    key = str(keys.Model(settings.name, finished.round))
    path = folder / "model.safetensors"
    if path.is_file():
        data = path.read_bytes()
    else:
        data = parent.read(key, limit=ANY_SIZE)
    if sha256(data) != digest:
        raise InvalidTensorFile("its SHA-256 is not the one in finished.json")

    if not path.is_file():
        if not kind.is_fitted(parent, finished.round):
            log.warning("%s: no round has fitted the model, so there is none to save", settings.name)
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        content = settings.to_bytes()
        write_file(path.with_name("federation.json"), content, json_like("a study's settings", content))
        with replacing(path) as draft:
            draft.write_bytes(data)
    save_origins(path, data, parent, settings)
    log.info("%s: the final model is saved in %s", settings.name, path)
    _log_findings(settings, parent, finished.round)


def _log_findings(settings: FederationSettings, parent: Store, round_: int) -> None:
    try:
        results = kind_of(settings).read_results(parent, round_)
        findings = read_findings(settings, results | store_outsiders(parent, settings, round_))
    except StoreUnavailable:
        raise
    except (FedbucketError, OSError) as error:
        log.warning("%s: the model's results could not be read: %s", settings.name, escape_invisible(str(error)))
        return
    for text in (findings.answer, *findings.context):
        if text:
            log.info("%s: %s", settings.name, one_line(str(text)))
    for notice in findings.notices:
        level = logging.INFO if notice.severity == "note" else logging.WARNING
        log.log(level, "%s: %s", settings.name, one_line(notice.line))
