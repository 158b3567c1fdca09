"""The status of a consortium's study: its approvals, and its rounds as a relayed member's copies show them."""

from collections.abc import Collection
from dataclasses import replace

from fedbucket.aggregator.inspection import Answer, Standing, Status, status
from fedbucket.aggregator.public_view import can_read_rounds, public_status, readable_clients
from fedbucket.aggregator.studies import departure_reason, read_decisions
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.liveness import read_liveness
from fedbucket.protocol.consortium.records import Decision, Opening, proposal_key
from fedbucket.protocol.documents import find
from fedbucket.protocol.endings import DISCARDING, Outcome
from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.kinds import find_kind
from fedbucket.protocol.public import is_stopped, newest_model, read_rejections
from fedbucket.protocol.records import Finished, Stop
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import ObjectInfo, Store, exists

COPIED = "Limited view: these are the function's copies, as of its last sweep. They have no other client's rounds."


def is_copy(store: Store, federation: str) -> bool:
    """Return whether `store` is a member's private state with copies of a study. The initial weights are not copied."""
    return (
        keys.consortium_of(federation) is not None
        and exists(store, proposal_key(federation))
        and not exists(store, str(keys.InitialModel(federation)))
    )


def study_status(store: Store, settings: FederationSettings) -> Status:
    """Return the status of a study in any of its states, as far as the caller may read it."""
    name = settings.name
    if not exists(store, proposal_key(name)):
        raise NotFound(f"{name} in {store.url} was only partly published: rerun `fedbucket start`")
    copied = is_copy(store, name)
    limited = copied or not can_read_rounds(store, name)
    readable = settings.roster
    if limited:
        readable = [] if copied else readable_clients(store, settings)
    has_model = newest_model(store, name) is not None  # first: the opening precedes model 0
    opening = find(store, str(keys.Opening(name)), Opening)
    if has_model and not copied:
        found = public_status(store, name) if limited else status(store, name)
    elif copied and opening is not None and opening.outcome == "started":
        found = _copied_status(store, settings)
    else:
        found = _status_before_rounds(store, settings, opening)
    stop = find(store, str(keys.Stop(name)), Stop)
    return replace(
        found,
        limited=limited,
        copied=copied,
        decisions=_read_standings(store, settings, opening, readable),
        liveness=None if copied or found.finished else read_liveness(store, settings),
        missing=list(stop.missing or ()) if stop else [],
    )


def _status_before_rounds(store: Store, settings: FederationSettings, opening: Opening | None) -> Status:
    assert settings.study is not None, "only a study waits for approvals"
    ended = None
    if opening is not None and opening.outcome != "started":
        ended = opening.outcome
    return Status(
        settings.name,
        0,
        settings.total_rounds,
        len(settings.client) if settings.secure_aggregation and opening is None else settings.round.quorum,
        store.stat(proposal_key(settings.name)).age,
        settings.study.wait,
        settings.sha256,
        ended,
        [],
        Outcome(0, ended, settings.roster, {}) if ended else None,
        None,
        stopping=not ended and is_stopped(store, settings.name),
        waiting=not ended,
    )


def _read_standings(
    store: Store, settings: FederationSettings, opening: Opening | None, readable: Collection[str]
) -> list[Standing]:
    """Return every client's decision once the opening has published them, and before that the readable ones."""
    if opening is None and not readable:
        return []
    decisions = opening or read_decisions(store, settings)
    standings = []
    for client in settings.roster if opening else readable:
        code = decisions.declined.get(client)
        if code is None and client in readable and opening is not None and client in opening.ready:
            code = departure_reason(store, settings.name, client)
        if code in {"withdrawn", "expired", "invalid"}:
            standings.append(Standing(client, code))
        elif code is not None:
            standings.append(Standing(client, "declined", code))
        elif client in decisions.silent:
            standings.append(Standing(client, "undecided"))
        else:
            ready = decisions.ready.get(client)
            standings.append(Standing(client, "approved", rounds=ready.rounds if ready else None))
    return standings


def _copied_status(state: Store, settings: FederationSettings) -> Status:
    """Return the status of a started study. While it runs, its round is the last that the member has answered."""
    name = settings.name
    finished = find(state, str(keys.Finished(name)), Finished)
    own = find(state, str(keys.KeptDecision(name)), Decision)
    listed = ((keys.parse(info.key), info) for info in state.list(keys.releases(name)))
    releases = {key: info for key, info in listed if isinstance(key, keys.Release)}
    last = max(releases, default=None)
    answers = []
    if own is not None and last is not None and finished is None:
        answers = [Answer(own.client, "withdrawn" if last.withdrawn else "uploaded", since=releases[last].age)]
    last_answered = last.round if last else 0
    return Status(
        name,
        finished.round if finished else last_answered,
        settings.total_rounds,
        settings.round.quorum,
        state.stat(str(keys.Opening(name))).age,
        settings.round.deadline,
        settings.sha256,
        finished.reason if finished else None,
        answers,
        _copied_outcome(state, settings, finished, own, releases) if finished else None,
        None,
        stopping=finished is None and is_stopped(state, name),
    )


def _copied_outcome(
    state: Store,
    settings: FederationSettings,
    finished: Finished,
    own: Decision | None,
    releases: dict[keys.Release, ObjectInfo],
) -> Outcome:
    never_averaged = {}
    counted = [key for key in releases if key.round < finished.round - (finished.reason in DISCARDING)]
    if own is not None and counted and min(counted).round == 0:  # otherwise earlier releases may have been pruned
        codes = read_rejections(state, settings.name, own.client)
        last = max(counted)
        if all(key.withdrawn or key.round in codes for key in counted):
            never_averaged[own.client] = "withdrawn" if last.withdrawn else f"rejected: {codes[last.round]}"
    kind = find_kind(settings)
    return Outcome(
        finished.round,
        finished.reason,
        settings.roster,
        never_averaged,
        fitted=kind.is_fitted(state, finished.round),
        problem=kind.find_problem(state, finished.round),
    )
