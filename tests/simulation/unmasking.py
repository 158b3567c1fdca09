"""What the hop from a frozen cohort to its unmasked sum owes, and what holds of it when a run is over."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from fedbucket.aggregator.faults import excluded
from fedbucket.client.ledger.chain import Charge, UnmaskedCohort
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document
from fedbucket.protocol.records import Cohort, Outcome, StoredUpdate, UnmaskAnswer
from fedbucket.protocol.weights import layout
from tests.simulation.scheduler import Task, Violation
from tests.support.settings import DEADLINE

if TYPE_CHECKING:
    from tests.simulation.buckets import Creation
    from tests.simulation.world import World

Entry = TypeVar("Entry", bound=Document)
_SECOND = 1.0  # stores tell ages in whole seconds


# What functions owe when they return.


def owes_shares(world: World, task: Task, client: str, round_: int) -> None:
    """Whoever is asked for its shares gives them, while the round is open."""
    parent = world.parent
    name = world.settings.name
    answer = keys.UnmaskAnswer(name, client, round_)
    if not parent.had(keys.UnmaskRequest(name, client, round_), task.began) or world.newest() != round_:
        return
    if not parent.has(answer) and str(answer) not in parent.tampered:
        raise Violation("whoever is asked for its shares gives them", f"{task.name} left {answer} out")


def owes_requests(world: World, task: Task, round_: int, spared: set[str]) -> None:
    """Whoever freezes a cohort asks all clients for the masks, those that are not in it too."""
    name = world.settings.name
    if world.parent.has(keys.Outcome(name, round_)):
        return
    for client in world.scenario.clients:
        if not world.parent.has(key := keys.UnmaskRequest(name, client, round_)):
            raise Violation("every client is asked for its shares", f"{task.name} left {key} out")
        inbox = world.inboxes.get(client)
        if inbox is not None and client not in spared and not inbox.has(keys.UnmaskTicket(name, round_)):
            raise Violation("every client is asked for its shares", f"{task.name} did not tell {client}")


def owes_outcome(world: World, task: Task, round_: int) -> None:
    """A sum that can be unmasked is, and one that nobody helps to unmask is given up."""
    name = world.settings.name
    parent = world.parent
    key = keys.Cohort(name, round_)
    if parent.has(keys.Outcome(name, round_)) or not parent.had(key, task.began):
        return
    cohort = Cohort.from_bytes(parent.bytes_of(key), "cohort")
    given = [
        client for client in world.scenario.clients if parent.had(keys.UnmaskAnswer(name, client, round_), task.began)
    ]
    all_is_well = not parent.tampered and not world.others.by_hand
    late = parent.age(key, task.began_at) > DEADLINE + _SECOND
    if cohort.void or late or (all_is_well and len(given) >= threshold(world)):
        raise Violation("a sum that can be unmasked is", f"{task.name} left round {round_} open, with {given}")


# What holds at the end.


def outcome(world: World, round_: int) -> Outcome:
    """Return the decision on a round's masks."""
    key = keys.Outcome(world.settings.name, round_)
    model = keys.Model(world.settings.name, round_ + 1)
    if not world.parent.had(key, world.parent.first[str(model)].step - 1):
        raise Violation("it is decided whose shares count before the mean", f"{model} was there before {key}")
    return Outcome.from_bytes(world.parent.bytes_of(key), str(key))


def averaged(world: World, cohort: Cohort) -> tuple[StoredUpdate, ...]:
    """Return the members whose mean a round took."""
    if not world.scenario.masked:
        return cohort.members
    members = [member.sha256 for member in cohort.members]
    model = keys.Model(world.settings.name, cohort.round)
    if (
        outcome(world, cohort.round).void
        or world.masking.mean(members, layout.load(world.parent.bytes_of(model))) is None
    ):
        return ()
    return cohort.members


def threshold(world: World) -> int:
    """Return t."""
    secure = world.settings.secure_aggregation
    assert secure is not None
    assert secure.threshold is not None
    return secure.threshold


def check(world: World, cohorts: list[Cohort]) -> None:
    """Raise Violation if a client gave away what it must keep, or a round ended otherwise than its answers say."""
    for client in world.scenario.clients:
        for round_ in range(len(cohorts)):
            _one_cohort_a_round(world, client, round_)
        _nothing_is_masked_before_it_is_paid_for(world, client)
    for cohort in cohorts:
        _outcome_is_legal(world, cohort, outcome(world, cohort.round))


def _given(world: World, client: str, round_: int) -> list[tuple[Creation, UnmaskAnswer]]:
    """Return all answers that the client's functions tried to give, whether or not they came to stay."""
    key = str(keys.UnmaskAnswer(world.settings.name, client, round_))
    tried = [made for made in world.parent.attempts if made.key == key and made.event_id]
    return [(made, UnmaskAnswer.from_bytes(made.data, key)) for made in tried]


def _one_cohort_a_round(world: World, client: str, round_: int) -> None:
    """A client decides once, durably, for which cohort it gives shares away, and gives nothing else."""
    state = world.states[client]
    given = _given(world, client, round_)
    own = {dealer for _, answer in given for dealer, shares in answer.shares.items() if shares}
    pairs = {other for _, answer in given for shares in answer.shares.values() if shares for other in shares.pairs}
    both = own & pairs
    if both:
        raise Violation(
            "nobody's own mask is given away beside its pairs'", f"{client}, round {round_}: {sorted(both)}"
        )
    if len({answer.cohort_sha256 for _, answer in given}) > 1:
        raise Violation("one cohort a client and round", f"{client} gave shares for two of round {round_}")
    for made, answer in given:
        noted = [str(keys.Unmasked(world.settings.name, round_))]
        noted += [
            entry.key
            for entry, said in entries(world, client, UnmaskedCohort)
            if (said.round, said.cohort_sha256) == (round_, answer.cohort_sha256)
        ] or [f"an entry for round {round_}"]
        for key in noted:
            if not state.had(key, made.step - 1):
                raise Violation("a cohort is noted before shares are given", f"{made.by} had not written {key}")


def _nothing_is_masked_before_it_is_paid_for(world: World, client: str) -> None:
    if not world.scenario.private:
        return
    paid = {
        charge.round: entry.step
        for entry, charge in entries(world, client, Charge)
        if charge.federation == world.settings.name
    }
    for made in world.masking.made.values():
        if made.client == client and not made.by_hand and not paid.get(made.round, made.at + 1) <= made.at:
            raise Violation(
                "nothing is masked before it is paid for", f"{client} masked its update of round {made.round}"
            )


def _outcome_is_legal(world: World, cohort: Cohort, found: Outcome) -> None:
    """Hold an outcome against the answers, the faults that there were, and the store's clock."""
    if world.others.liars.lies & set(found.answers.values()):
        raise Violation("lies do not count", f"round {cohort.round}: {found.answers}")
    if not found.void and len(found.answers) < threshold(world):
        raise Violation("t clients unmask a sum", f"round {cohort.round}: {found.answers}")
    if not found.void or cohort.void or world.parent.tampered:
        return
    before = outcome(world, cohort.round - 1) if cohort.round else None
    blamed = set(found.faulty) - set(before.faulty if before else ())
    disputes = set(found.disputes) - set(before.disputes if before else ())
    at_fault = {client for client, round_ in world.others.by_hand if round_ == cohort.round}
    if not blamed <= at_fault or not all(at_fault & set(dispute) for dispute in disputes):
        raise Violation("nobody is blamed who did as agreed", f"round {cohort.round}: {sorted(blamed)}, {disputes}")
    if not blamed and not disputes:
        _silence_cost_the_round(world, cohort.round, set(world.scenario.clients) - excluded(before, colluding=0))


def _silence_cost_the_round(world: World, round_: int, asked: set[str]) -> None:
    """A sum is given up past the deadline, or once too many have lied; and not if enough of those asked are there."""
    name = world.settings.name
    first = world.parent.first
    frozen, decided = (first[str(key(name, round_))] for key in (keys.Cohort, keys.Outcome))
    answers = [first.get(str(keys.UnmaskAnswer(name, client, round_))) for client in asked]
    lies = [made for made in answers if made is not None and made.sha256 in world.others.liars.lies]
    if len(asked) - len(lies) >= threshold(world) and decided.at - frozen.at < DEADLINE - _SECOND:
        raise Violation("a sum is given up for a reason only", f"round {round_}, after {decided.at - frozen.at:g} s")
    opened = first[str(keys.Model(name, round_))].at
    own = [
        client for client in asked if (client, round_) not in world.others.by_hand
    ]  # others do not know their update
    there = [client for client in own if world.is_there(client, opened)]
    if world.quiet_at is not None and opened >= world.quiet_at and len(there) >= threshold(world):
        raise Violation("K - t clients may be silent", f"round {round_} is void, though {sorted(there)} were there")


def entries(world: World, client: str, kind: type[Entry]) -> list[tuple[Creation, Entry]]:
    """Return the entries of a kind that were ever written to a client's account."""
    said = f'"kind":"{kind.model_fields["kind"].default}"'.encode()
    made = [made for key, made in world.states[client].first.items() if key.startswith(keys.LEDGERS)]
    return [(each, kind.from_bytes(each.data, each.key)) for each in made if said in each.data.replace(b" ", b"")]
