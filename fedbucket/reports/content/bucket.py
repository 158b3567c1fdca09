"""Read a study from the coordinator's bucket for a report, in the format of summary.json and rounds.jsonl.

A bucket has no test set, baselines or privacy ledgers. Times are the objects' creation times, by the store's clock. A
site's "answer" step therefore lasts from the round's opening to the upload, including any wait. In a copied bucket, the
times show only when the objects were copied.

A report is *limited* if its reader may not read the rounds' records, as with a site's credentials.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from fedbucket.aggregator.diagnostics.inspection import Status, outcome
from fedbucket.aggregator.diagnostics.public_view import LIMITED, can_read_rounds, public_outcome, readable_clients
from fedbucket.aggregator.diagnostics.study_view import COPIED, study_status
from fedbucket.aggregator.next_model import read_pruned, read_summary
from fedbucket.client.privacy.noise_level import describe_noise
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.outsiders import outsiders_in, store_outsiders
from fedbucket.networks.tasks.tensor_roles import count_noised_weights
from fedbucket.protocol import keys
from fedbucket.protocol.errors import InvalidTensorFile, NotFound, Refused
from fedbucket.protocol.privacy.earlier_training import read_earlier_training
from fedbucket.protocol.public import newest_model, open_model, read_settings
from fedbucket.protocol.records import Finished, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import ObjectInfo, Store, exists
from fedbucket.protocol.weights.file import open_weights
from fedbucket.reports.content.decisions import list_exceptions
from fedbucket.reports.content.lines import Span, count_transferred_bytes, format_utc_date, round_line
from fedbucket.reports.content.masks import summarize_unmasking
from fedbucket.reports.content.run_summary import PARENT_BUCKET, RunSummary, start_run_summary

_Objects = Mapping[keys.Key, ObjectInfo]


def read_bucket(store: Store, federation: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the content of summary.json and rounds.jsonl, as far as the bucket records it. Raises NotFound."""
    settings = read_settings(store, federation)
    consortium_status = None
    newest: int | None
    if settings.in_consortium:  # a consortium's study has a status even before its first model
        consortium_status = study_status(store, settings)
        newest = consortium_status.round
    else:
        newest = newest_model(store, federation)
    if newest is None:
        raise NotFound(f"{federation} in {store.url} has settings but no model yet: it was not started")

    if consortium_status is None:
        is_limited = not can_read_rounds(store, federation)
    else:
        is_limited = consortium_status.limited
    objects = _list_objects(store, federation, only_public=is_limited)
    rounds = []
    if not is_limited:
        rounds = [_read_round(store, settings, round_, objects) for round_ in range(newest)]

    finished = None
    status_says_running = consortium_status is not None and not consortium_status.finished
    # If the study finished after its status was read, `newest` may be stale, so still report it as running.
    if keys.Finished(federation) in objects and not status_says_running:
        key = str(keys.Finished(federation))
        finished = Finished.from_bytes(store.read(key), key)

    summary = start_run_summary(settings, newest, finished, read_earlier_training(store, settings))
    summary.source = PARENT_BUCKET
    if is_limited:
        summary.limited = LIMITED
    # A `copied` status was read from a member's private state, instead of the parent bucket.
    is_copy = bool(consortium_status and consortium_status.copied)
    _add_times(summary, federation, newest, objects, is_copy=is_copy)
    assessment = read_assessment(store, settings, newest)
    outsiders = outsiders_in(assessment)
    summary.leave_out(outsiders)
    summary.privacy.noise = _describe_model_noise(store, settings, newest, objects, outsiders)
    if consortium_status is not None:
        _add_study_status(summary, settings, consortium_status)
    elif finished is not None:
        _add_outcome(summary, store, settings, finished)
    summary.privacy.unshown_devices = _list_unverified_devices(store, settings, objects)
    summary.update(assessment)
    return summary.to_dict(), rounds


def read_assessment(store: Store, settings: FederationSettings, round_: int) -> dict[str, Any]:
    """Return the study's results at global model `round_`, as fields of summary.json; empty if there are none."""
    if settings.in_consortium:  # a consortium's study may have ended without starting
        has_trained_model = round_ > 0 and exists(store, str(keys.Model(settings.name, round_)))
        if not has_trained_model:
            return {}
    return kind_of(settings).read_results(store, round_) | store_outsiders(store, settings, round_)


def _list_objects(store: Store, federation: str, *, only_public: bool) -> _Objects:
    prefix = keys.public(federation) if only_public else keys.everything(federation)
    objects = {}
    for info in store.list(prefix):
        key = keys.parse(info.key)
        # The prefix of a consortium's study can cover the whole consortium, including its other studies.
        if key is not None and getattr(key, "federation", None) == federation:
            objects[key] = info
    return objects


def _add_times(summary: RunSummary, federation: str, newest: int, objects: _Objects, *, is_copy: bool) -> None:
    """Set the run's date and, if the objects' creation times show it, its duration."""
    summary.seconds = None
    newest_object = objects.get(keys.Model(federation, newest))
    if newest_object is None:
        summary.date = format_utc_date(objects[keys.Settings(federation)].created)
        return
    summary.date = format_utc_date(newest_object.created)
    if is_copy:  # a copy's creation time is when it was copied, which says nothing about the run's duration
        return
    seconds = newest_object.created - objects[keys.Model(federation, 0)].created
    if seconds >= 0:  # in a copied bucket, model 0 may have been created last
        summary.seconds = round(seconds, 1)


def _describe_model_noise(
    store: Store, settings: FederationSettings, newest: int, objects: _Objects, outsiders: tuple[str, ...]
) -> str | None:
    """Describe the DP noise in relation to the number of weights in model `newest`, if that model exists."""
    if keys.Model(settings.name, newest) not in objects:
        return None
    model = open_model(store, settings.name, newest)
    return describe_noise(settings, count_noised_weights(settings, model.layout), outsiders)


def _add_outcome(summary: RunSummary, store: Store, settings: FederationSettings, finished: Finished) -> None:
    """Add how a finished study ended, from the records that the reader may see."""
    if summary.limited:
        readable = readable_clients(store, settings)
        ending = public_outcome(store, settings, finished.round, finished.reason, readable)
    else:
        ending = outcome(store, settings, finished.round, finished.reason)
    summary.update(ending.in_json)


def _add_study_status(summary: RunSummary, settings: FederationSettings, status: Status) -> None:
    """Add the outcome, the purpose and the members' decisions of a consortium's study."""
    if status.outcome:
        summary.update(status.outcome.in_json)
    if status.copied:
        summary.limited = COPIED
    summary.purpose = settings.study.purpose if settings.study else None
    summary.waiting = status.waiting
    summary.decisions = [asdict(standing) for standing in status.decisions]
    summary.not_taking_part = list_exceptions(status.decisions, status.missing, status.started_without)


def _list_unverified_devices(store: Store, settings: FederationSettings, objects: _Objects) -> dict[str, str]:
    """Return, by client, a device on which per-example clipping is unverified, if any stored update names one."""
    if settings.guarantee is None or settings.guarantee.unit != "example":
        return {}
    if settings.table is not None and settings.table.uses_sums:  # only neural training can use such a device
        return {}
    updates = [key for key in objects if isinstance(key, keys.Answer) and not key.withdrawn]
    devices = {}
    for client in settings.roster:
        client_updates = [key for key in updates if key.client == client]
        for update in client_updates:
            device = _read_unverified_device(store, str(update))
            if device:
                devices[client] = device
                break
    return devices


def _read_unverified_device(store: Store, update: str) -> str | None:
    try:
        metadata = open_weights(store, update).layout.metadata
        statement = json.loads(metadata.get("privacy", "{}"))
    except NotFound:  # the update was pruned after it was listed
        return None
    except InvalidTensorFile, Refused, ValueError:  # a rejected or unreadable update is reported with its round
        return None
    if not isinstance(statement, dict):
        return None
    device = statement.get("unshown_device")
    return device if isinstance(device, str) else None


def _read_round(store: Store, settings: FederationSettings, round_: int, objects: _Objects) -> dict[str, Any]:
    round_summary = read_summary(store, settings.name, round_)
    if round_summary is None:
        raise NotFound(
            f"{keys.Summary(settings.name, round_)} in {store.url}: is missing, although model {round_ + 1} exists"
        )
    model_size = objects[keys.Model(settings.name, round_)].size
    bytes_moved = count_transferred_bytes(model_size, _list_update_sizes(store, settings, round_, objects))

    def created(key: keys.Key) -> float | None:
        return objects[key].created if key in objects else None

    unmasked = summarize_unmasking(store, settings, round_summary, created)
    spans = _list_spans(round_summary, objects)
    return round_line(round_summary, metrics={}, bytes_moved=bytes_moved, spans=spans, unmasking=unmasked)


def _list_update_sizes(store: Store, settings: FederationSettings, round_: int, objects: _Objects) -> list[int]:
    """Return the size in bytes of each update of a round, including pruned ones."""
    pruned_sizes = {}
    if keys.Pruned(settings.name, round_) in objects:
        pruned = read_pruned(store, settings.name, round_)
        if pruned is not None:
            pruned_sizes = {removed.key: removed.size for removed in pruned.removed}

    sizes = []
    for client in settings.roster:
        update = keys.Answer(settings.name, client, round_)
        if update in objects:
            sizes.append(objects[update].size)
        elif str(update) in pruned_sizes:
            sizes.append(pruned_sizes[str(update)])
    return sizes


def _list_spans(summary: Summary, objects: _Objects) -> list[Span]:
    """Return each step of the round as (step, client, start, end), in seconds since model 0 was created."""
    name = summary.federation
    round_ = summary.round
    started = objects[keys.Model(name, 0)].created

    def time_of(*candidates: keys.Key) -> float:
        """Return the creation time of the first candidate that exists. Later objects stand in for pruned ones."""
        existing = [key for key in candidates if key in objects]
        return round(objects[existing[0]].created - started, 4)

    next_model = keys.Model(name, round_ + 1)
    opened = time_of(keys.Model(name, round_))
    closed = time_of(keys.Cohort(name, round_), next_model)  # the cohort lists the updates to average
    spans: list[Span] = [("aggregate", None, closed, time_of(next_model))]
    for client in (*summary.averaged, *summary.left_out, *summary.rejected, *summary.withdrawn):
        update = keys.Answer(name, client, round_)
        skip = keys.Answer(name, client, round_, withdrawn=True)
        receipt = keys.Receipt(name, round_, client)  # the coordinator's record of the answer
        answered = time_of(update, skip, receipt, next_model)
        spans.append(("answer", client, opened, answered))
        spans.append(("record", client, answered, time_of(receipt, next_model)))
    # A store that rounds some times to whole seconds can make a step seem to end before it starts.
    return [(step, client, start, end) for step, client, start, end in spans if end >= start]
