"""What a function owes when it returns, for an event that is acknowledged does not come again; and how it may fail."""

import json
from collections.abc import Iterator

from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import (
    CohortUnreadable,
    ConsentRefused,
    DifferentContent,
    LedgerError,
    NotFound,
    SecondCohort,
    TrainingPaused,
    VersionMismatch,
)
from fedbucket.protocol.records import Receipt, Ticket
from fedbucket.protocol.weights import layout
from tests.simulation import unmasking
from tests.simulation.scheduler import Task, Violation
from tests.simulation.world import PARENT, TIME_LIMIT, Wake, World
from tests.support.settings import DEADLINE
from tests.support.stores.watched import Killed, Unavailable

_SECOND = 1.0  # stores tell ages in whole seconds


def check(world: World, task: Task, wake: Wake, error: BaseException | None) -> None:
    """Raise Violation if a function that ended left undone what it was woken for, or failed without a reason."""
    if error is not None:
        _check_failure(world, task, wake, error)
        return
    match wake.key:
        case keys.Model(_, round_):
            _owes_tickets(world, task, round_)
        case keys.Answer() as key:
            _owes_receipt(world, task, key)
        case keys.Receipt(_, round_) | keys.UnmaskAnswer(_, _, round_):
            _owes_model(world, task, round_, wake.event_id)
        case keys.Ticket(_, round_):
            _owes_answer(world, task, wake.actor, round_)
        case keys.UnmaskTicket(_, round_):
            unmasking.owes_shares(world, task, wake.actor, round_)
        case None if wake.actor == PARENT:
            _owes_successors(world, task, wake.event_id)
        case None:
            _owes_answer_to_the_newest(world, task, wake.actor)
            if world.scenario.masked:
                unmasking.owes_shares(world, task, wake.actor, world.newest(task.began))


# How it may fail.


def _check_failure(world: World, task: Task, wake: Wake, error: BaseException) -> None:
    for cause in _leaves(error):
        if not _excused(world, task, wake, cause):
            raise Violation("functions fail for a reason only", f"{task.name} raised {cause!r}")
    if (
        wake.actor == PARENT
        and isinstance(error, ExceptionGroup)
        and all(" in inbox of " in trouble for trouble in task.troubles)
    ):
        # It failed at inboxes alone: it must have tried all others.
        failed = {client for client in world.inboxes if any(f"inbox of {client}" in what for what in task.troubles)}
        if isinstance(wake.key, keys.Receipt | keys.UnmaskAnswer):
            unmasking.owes_requests(world, task, wake.key.round, failed)
            return
        if isinstance(wake.key, keys.Model):
            round_ = wake.key.round
        else:
            round_ = world.newest(task.began)
        _owes_tickets(world, task, round_, failed | {client for client, at in world.others.rogue if at == round_})


def _leaves(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaves(inner)
    else:
        yield error


def _excused(world: World, task: Task, wake: Wake, error: BaseException) -> bool:
    others = world.others.by_hand | world.others.rogue
    hurt = wake.actor != PARENT and bool(world.states[wake.actor].tampered)
    match error:
        case Unavailable() | Killed():
            return True
        case LedgerError():
            return hurt or (world.scenario.masked and any(client == wake.actor for client, _ in others))
        case TrainingPaused():
            return world.scheduler.now - task.began_at > TIME_LIMIT / 2
        case SecondCohort():
            return any(client == wake.actor for client, _ in world.others.liars.asked_twice)
        case ConsentRefused():
            astray = any(client == wake.actor for client, _ in others | world.others.liars.asked_twice)
            return world.scenario.agrees_after.get(wake.actor, 0) > 0 or (world.scenario.masked and (astray or hurt))
        case CohortUnreadable() | NotFound() | VersionMismatch():
            return hurt or bool(world.parent.tampered)
        case DifferentContent() if wake.actor == PARENT:
            rogue = "/inbox/" in str(error) and bool(world.others.rogue)
            return rogue or ("/requests/" in str(error) and bool(world.others.liars.asked_twice))
        case DifferentContent():
            tampered = any(f"/{wake.actor}/" in key for key in world.parent.tampered)
            return tampered or any(client == wake.actor for client, _ in others)
    return False


# What the parent's owe.


def _owes_tickets(world: World, task: Task, round_: int, spared: set[str] | None = None) -> None:
    name = world.settings.name
    parent = world.parent
    if parent.has(keys.Model(name, round_ + 1)):
        return
    if is_final(world, round_):
        if not parent.has(keys.Finished(name)):
            raise Violation("a final model ends the run", f"{task.name} left finished.json out")
        return
    model = parent.bytes_of(keys.Model(name, round_))
    all_asked = asked(world, round_)
    for client, inbox in world.inboxes.items():
        key = keys.Ticket(name, round_)
        if client not in all_asked or client in (spared or ()):
            continue
        if not inbox.has(key):
            raise Violation("every client is told of a round", f"{task.name} left {client} without {key}")
        if Ticket.from_bytes(inbox.bytes_of(key), "ticket").sha256 != sha256(model):
            raise Violation("every client is told of a round", f"{task.name} took another's ticket for {client}'s")


def _owes_receipt(world: World, task: Task, key: keys.Answer) -> None:
    parent = world.parent
    name = world.settings.name
    if parent.has(keys.Receipt(name, key.round, key.client)) or parent.has(keys.Model(name, key.round + 1)):
        return
    if not parent.had(keys.Model(name, key.round), task.began) or not parent.had(key, task.began):
        return
    if str(key) not in parent.tampered and key.client in asked(world, key.round) and not is_final(world, key.round):
        raise Violation("every answer to an open round has a receipt", f"{task.name} left {key} without")


def _owes_model(world: World, task: Task, round_: int, event_id: str) -> None:
    """A round that could be closed when the function began is closed, or somebody else is at it."""
    parent = world.parent
    name = world.settings.name
    if parent.has(keys.Model(name, round_ + 1)):
        return
    if not parent.has(cohort := keys.Cohort(name, round_)):
        given = [receipt.outcome for step, receipt in receipts(world, round_) if step <= task.began]
        age = parent.age(keys.Model(name, round_), task.began_at) - _SECOND
        if closes(world, round_, given, age)[0]:
            raise Violation("a round that can close is closed", f"{task.name} left round {round_} open")
        return
    if world.scenario.masked:
        unmasking.owes_outcome(world, task, round_)
    decision = keys.Outcome(name, round_) if world.scenario.masked else cohort
    if parent.has(decision) and (law := _left_to(world, task, decision, event_id)):
        raise Violation(law, f"{task.name} left model {round_ + 1} out")
    if not parent.has(decision) and _left_to(world, task, cohort, event_id):
        unmasking.owes_requests(world, task, round_, set())


def _left_to(world: World, task: Task, decision: keys.Cohort | keys.Outcome, event_id: str) -> str | None:
    """Return the law by which what follows from a decision was left to this function; None if it was not."""
    parent = world.parent
    if json.loads(parent.bytes_of(decision))["frozen_by"] == event_id and (
        parent.had(decision, task.began) or parent.first[str(decision)].by == task.name
    ):  # not a redelivery that had looked before the first delivery of the event froze it
        return "whoever decides goes on"
    if parent.had(decision, task.began) and parent.age(decision, task.began_at) > TIME_LIMIT + _SECOND:
        return "an abandoned decision is taken up"
    return None


def _owes_successors(world: World, task: Task, event_id: str) -> None:
    name = world.settings.name
    if world.parent.had(keys.Finished(name), task.began):
        return
    round_ = world.newest(task.began)
    _owes_tickets(world, task, round_)
    for client in world.scenario.clients:
        for withdrawn in (False, True):
            _owes_receipt(world, task, keys.Answer(name, client, round_, withdrawn))
    if not is_final(world, round_):
        _owes_model(world, task, round_, event_id)


# What a client's owe.


def _owes_answer(world: World, task: Task, client: str, round_: int) -> None:
    parent = world.parent
    name = world.settings.name
    if parent.has(keys.Model(name, round_ + 1)) or not parent.had(keys.Model(name, round_), task.began):
        return  # it is over; or it has not opened, and the ticket was somebody else's
    if parent.has(keys.UnmaskRequest(name, client, round_)):
        return  # its cohort is frozen, and an update would come too late
    if client not in asked(world, round_):
        return
    found = [keys.Answer(name, client, round_, withdrawn) for withdrawn in (False, True)]
    if not is_final(world, round_) and not any(parent.has(key) or str(key) in parent.tampered for key in found):
        raise Violation("every open round is answered", f"{task.name} left round {round_} without an answer")


def _owes_answer_to_the_newest(world: World, task: Task, client: str) -> None:
    """Unless an attempt is under way: one begun a short time ago, or meanwhile."""
    state = world.states[client]
    round_ = world.newest(task.began)
    begun = [key for key in state.first if key.startswith(marks_of_training(world, round_))]
    ages = [state.age(key, task.began_at) if state.had(key, task.began) else 0.0 for key in begun]
    if min(ages, default=float("inf")) > TIME_LIMIT + _SECOND:
        _owes_answer(world, task, client, round_)


# What the design says of rounds, in its words.


def asked(world: World, round_: int) -> list[str]:
    """Return whom a round asks: all, or those with the smallest hashes of what came before, the round and their id."""
    settings = world.settings
    name = world.settings.name
    if settings.round.sample is None:
        return settings.roster
    if round_:
        before = sha256(world.parent.bytes_of(keys.Model(name, round_ - 1)))
    else:
        before = settings.sha256
    accused = layout.layout_of(world.parent.bytes_of(keys.Model(name, round_))).metadata.get("disputed", "").split(",")
    drawn = sorted((sha256(f"{before}/{round_}/{each}".encode()), each) for each in {*settings.roster} - {*accused})
    return sorted(client for _, client in drawn[: settings.round.sample])


def closes(world: World, round_: int, outcomes: list[str], age: float) -> tuple[bool, bool]:
    """Return whether a round with receipts of these outcomes closes at that age, and whether it is void then."""
    quorum = world.settings.round.quorum
    accepted = outcomes.count("accepted")
    unanswered = len(asked(world, round_)) - len(outcomes)
    if accepted + unanswered < quorum or (accepted < quorum and age >= 2 * DEADLINE):
        return True, True
    return accepted >= quorum and (unanswered == 0 or age >= DEADLINE), False


def receipts(world: World, round_: int) -> list[tuple[int, Receipt]]:
    """Return (step of creation, receipt) of a round, in the order of creation."""
    prefix = keys.receipts(world.settings.name, round_)
    return [
        (made.step, Receipt.from_bytes(made.data, key))
        for key, made in world.parent.first.items()
        if key.startswith(prefix)
    ]


def is_final(world: World, round_: int) -> bool:
    """Return whether a model says that it is the last."""
    model = world.parent.bytes_of(keys.Model(world.settings.name, round_))
    return "final" in layout.layout_of(model).metadata


def marks_of_training(world: World, round_: int) -> tuple[str, str]:
    """Return what the keys begin with, in private state, that tell that training was begun or saved."""
    name = world.settings.name
    return keys.attempts(name, round_), keys.checkpoints(name, round_)
