"""Read a federation from its parent bucket, in the format of summary.json and rounds.jsonl.

A bucket has no test set, baselines or privacy ledgers. Times are the objects' creation times, by the store's clock, so
a client's answer lasts from the round's opening to its upload, including any wait. A copied bucket has the times of
the copy.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from fedbucket._version import __version__
from fedbucket.aggregator.inspection import Status, outcome
from fedbucket.aggregator.next_model import read_pruned, read_summary
from fedbucket.aggregator.public_view import LIMITED, can_read_rounds, public_outcome, readable_clients
from fedbucket.aggregator.study_view import COPIED, study_status
from fedbucket.client.privacy.noise_level import describe_noise
from fedbucket.learners.kinds import kind_of
from fedbucket.protocol import keys
from fedbucket.protocol.errors import InvalidTensorFile, NotFound, Refused
from fedbucket.protocol.public import newest_model, open_model, read_settings
from fedbucket.protocol.records import Finished, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import ObjectInfo, Store, exists
from fedbucket.protocol.weights.file import open_weights
from fedbucket.reports.content.decisions import list_exceptions
from fedbucket.reports.content.lines import Span, day, moved, privacy_of, round_line
from fedbucket.reports.content.masks import unmasking

_Objects = Mapping[keys.Key, ObjectInfo]


def read_bucket(store: Store, federation: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the content of summary.json and rounds.jsonl, as far as the bucket records it. Raises NotFound."""
    settings = read_settings(store, federation)
    study = study_status(store, settings) if settings.study else None
    newest = study.round if study else newest_model(store, federation)
    if newest is None:
        raise NotFound(f"{federation} in {store.url} has settings but no model yet: it was not started")
    limited = study.limited if study else not can_read_rounds(store, federation)
    if limited:
        prefix = keys.public(federation)
    else:
        prefix = keys.everything(federation)
    parsed = ((keys.parse(info.key), info) for info in store.list(prefix))
    objects = {key: info for key, info in parsed if key is not None and getattr(key, "federation", None) == federation}
    rounds = [] if limited else [_line(store, settings, round_, objects) for round_ in range(newest)]
    summary = _summary(store, settings, newest, objects, limited, study)
    return summary | read_assessment(store, settings, newest), rounds


def read_assessment(store: Store, settings: FederationSettings, round_: int) -> dict[str, Any]:
    """Return the results that global model `round_` records. Only models that are fitted from sums are read."""
    if settings.study and not (round_ and exists(store, str(keys.Model(settings.name, round_)))):
        return {}
    return kind_of(settings).read_results(store, round_)


def _summary(
    store: Store, settings: FederationSettings, newest: int, objects: _Objects, limited: bool, study: Status | None
) -> dict[str, Any]:
    has_model = keys.Model(settings.name, newest) in objects
    dated = objects[keys.Model(settings.name, newest) if has_model else keys.Settings(settings.name)].created
    is_timed = has_model and not (study and study.copied)  # copies have the time of the copying
    seconds = None
    if is_timed:
        seconds = dated - objects[keys.Model(settings.name, 0)].created
    finished = None
    if keys.Finished(settings.name) in objects and (study is None or study.finished):
        key = str(keys.Finished(settings.name))
        finished = Finished.from_bytes(store.read(key), key)
    tensors = None
    if has_model:
        tensors = open_model(store, settings.name, newest).layout.floating
    if tensors is None:
        noise = None
    else:
        noise = describe_noise(settings, sum(tensor.count for tensor in tensors))
    ending: dict[str, Any] = {"limited": LIMITED} if limited else {}
    if study is not None:
        ending |= _study_fields(settings, study)
    elif finished and limited:
        readable = readable_clients(store, settings)
        ending |= public_outcome(store, settings, finished.round, finished.reason, readable).in_json
    elif finished:
        ending |= outcome(store, settings, finished.round, finished.reason).in_json
    return ending | {
        "source": "parent bucket",
        "name": settings.name,
        "date": day(dated),
        "version": __version__,
        "rounds": newest,
        "planned_rounds": settings.total_rounds,
        "clients": settings.roster,
        "privacy": privacy_of(settings)
        | {"noise": noise, "unshown_devices": _list_unverified_devices(store, settings, objects)},
        "seconds": round(seconds, 1) if seconds is not None and seconds >= 0 else None,
        "metrics_shared": settings.metrics.share,
        "declared_examples": {entry.id: entry.examples for entry in settings.client},
        "settings_sha256": settings.sha256,
        "model_sha256": finished.sha256 if finished else None,
        "finished": {"reason": finished.reason, "round": finished.round} if finished else None,
        "seed": settings.train.seed,
        "settings": settings.model_dump(mode="json"),
    }


def _study_fields(settings: FederationSettings, study: Status) -> dict[str, Any]:
    return (
        (study.outcome.in_json if study.outcome else {})
        | ({"limited": COPIED} if study.copied else {})
        | {
            "purpose": settings.study.purpose if settings.study else None,
            "waiting": study.waiting,
            "decisions": [asdict(standing) for standing in study.decisions],
            "not_taking_part": list_exceptions(study.decisions, study.missing),
        }
    )


def _list_unverified_devices(store: Store, settings: FederationSettings, objects: _Objects) -> dict[str, str]:
    """Return the device of each client whose newest update reports that per-example clipping is unverified on it."""
    devices = {}
    if settings.guarantee is None or settings.guarantee.unit != "example":
        return {}
    for client in settings.roster:
        updates = [
            key for key in objects if isinstance(key, keys.Answer) and key.client == client and not key.withdrawn
        ]
        if updates and (device := _device(store, str(max(updates, key=lambda key: key.round)))):
            devices[client] = device
    return devices


def _device(store: Store, update: str) -> str | None:
    try:
        statement = json.loads(open_weights(store, update).layout.metadata.get("privacy", "{}"))
    except (InvalidTensorFile, Refused, ValueError):  # a rejected or unreadable update, which its round reports
        return None
    device = None
    if isinstance(statement, dict):
        device = statement.get("unshown_device")
    return device if isinstance(device, str) else None


def _line(store: Store, settings: FederationSettings, round_: int, objects: _Objects) -> dict[str, Any]:
    summary = read_summary(store, settings.name, round_)
    if summary is None:
        raise NotFound(
            f"{keys.Summary(settings.name, round_)} in {store.url}: is missing, although model {round_ + 1} exists"
        )
    bytes_moved = moved(objects[keys.Model(settings.name, round_)].size, _sizes(store, settings, round_, objects))

    def created(key: keys.Key) -> float | None:
        return objects[key].created if key in objects else None

    unmasked = unmasking(store, settings, summary, created)
    return round_line(summary, {}, bytes_moved, _spans(summary, objects), unmasked)


def _sizes(store: Store, settings: FederationSettings, round_: int, objects: _Objects) -> list[int]:
    """Return the size in bytes of each update of a round, including pruned ones."""
    pruned = None
    if keys.Pruned(settings.name, round_) in objects:
        pruned = read_pruned(store, settings.name, round_)
    sizes = {each.key: each.size for each in pruned.removed} if pruned else {}
    updates = [keys.Answer(settings.name, client, round_) for client in settings.roster]
    sizes |= {str(update): objects[update].size for update in updates if update in objects}
    return [sizes[str(update)] for update in updates if str(update) in sizes]


def _spans(summary: Summary, objects: _Objects) -> list[Span]:
    """Return the round's spans, in seconds since model 0 was created."""
    name = summary.federation
    round_ = summary.round
    started = objects[keys.Model(name, 0)].created

    def first(*candidates: keys.Key) -> float:
        return next(round(objects[key].created - started, 4) for key in candidates if key in objects)

    next_model = keys.Model(name, round_ + 1)
    opened = first(keys.Model(name, round_))
    frozen = keys.Cohort(name, round_)
    spans: list[Span] = [("aggregate", None, first(frozen, next_model), first(next_model))]
    for client in (*summary.averaged, *summary.left_out, *summary.rejected, *summary.withdrawn):
        receipt = keys.Receipt(name, round_, client)
        answers = [keys.Answer(name, client, round_, withdrawn) for withdrawn in (False, True)]
        answered = first(*answers, receipt, next_model)
        spans += [("answer", client, opened, answered), ("record", client, answered, first(receipt, next_model))]
    return [span for span in spans if span[3] >= span[2]]  # a time in whole seconds can precede an earlier, finer one
