"""Postconditions and final invariants of the unmasking phase of secure aggregation.

The parent freezes a *cohort* (the updates to add up) and requests secret shares from the clients. Each client *answers*
with shares that it received from the cohort's members, the *dealers*. The parent then records the *outcome*: the
reconstructed secrets, or the reason why the round is void.

`duties` calls the `owes_*` functions after a *task*, which is one invocation of a serverless function. `laws` calls
`check` at the end of a *schedule*, which is one simulated run. A *step* is the number of store calls so far, so
`existed_at(key, step - 1)` means that `key` was created strictly before that step.

One injected fault is *another tool*: a program that uploads in a client's name, in place of the client's own functions.
Such uploads are marked `by_hand`, and they may be invalid. Other faults replace or remove objects, whose keys are then
in the bucket's `tampered`.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, TypeVar

from fedbucket.aggregator.faults import list_excluded_clients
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
_CLOCK_RESOLUTION = 1.0  # stores report ages in whole seconds


# Postconditions of a single invocation.


def owes_shares(world: World, task: Task, client: str, round_: int) -> None:
    """A client must answer a request for its shares while the round is open."""
    parent = world.parent
    name = world.settings.name
    answer = keys.UnmaskAnswer(name, client, round_)
    if not parent.existed_at(keys.UnmaskRequest(name, client, round_), task.began) or world.newest() != round_:
        return
    if not parent.has(answer) and str(answer) not in parent.tampered:
        raise Violation("a client answers a request for its shares", f"{task.name} did not write {answer}")


def owes_requests(world: World, task: Task, round_: int, exempt_clients: set[str]) -> None:
    """The task that freezes a cohort must request shares from all clients, including non-members.

    `exempt_clients` need no ticket, because an injected fault made their inbox fail during this task.
    """
    name = world.settings.name
    if world.parent.has(keys.Outcome(name, round_)):
        return
    for client in world.scenario.clients:
        key = keys.UnmaskRequest(name, client, round_)
        if not world.parent.has(key):
            raise Violation("every client is asked for its shares", f"{task.name} did not write {key}")
        inbox = world.inboxes.get(client)
        if inbox is None or client in exempt_clients:
            continue
        if not inbox.has(keys.UnmaskTicket(name, round_)):
            raise Violation("every client is asked for its shares", f"{task.name} sent {client} no ticket")


def owes_outcome(world: World, task: Task, round_: int) -> None:
    """The parent must decide the outcome once enough clients have answered or the deadline has passed."""
    name = world.settings.name
    parent = world.parent
    key = keys.Cohort(name, round_)
    if parent.has(keys.Outcome(name, round_)) or not parent.existed_at(key, task.began):
        return
    cohort = Cohort.from_bytes(parent.bytes_of(key), "cohort")
    responders = [
        client
        for client in world.scenario.clients
        if parent.existed_at(keys.UnmaskAnswer(name, client, round_), task.began)
    ]
    is_undisturbed = not parent.tampered and not world.external.by_hand
    is_late = parent.age(key, task.began_at) > DEADLINE + _CLOCK_RESOLUTION
    is_due = cohort.void or is_late
    # After a disturbance some answers may be invalid, so their number alone does not make the outcome due.
    if not is_due and is_undisturbed:
        is_due = len(responders) >= threshold(world)
    if is_due:
        raise Violation(
            "the outcome of unmasking is decided when due",
            f"{task.name} left round {round_} open, with answers from {responders}",
        )


# Invariants at the end of a schedule.


def outcome(world: World, round_: int) -> Outcome:
    """Return the record of a round's unmasking. Raise Violation if the next model was written before it."""
    key = keys.Outcome(world.settings.name, round_)
    model = keys.Model(world.settings.name, round_ + 1)
    if not world.parent.existed_at(key, world.parent.first[str(model)].step - 1):
        raise Violation("the outcome of unmasking is frozen before averaging", f"{model} was written before {key}")
    return Outcome.from_bytes(world.parent.bytes_of(key), str(key))


def averaged_updates(world: World, cohort: Cohort) -> tuple[StoredUpdate, ...]:
    """Return the updates that a round averaged. There are none if unmasking failed or the sum exceeded its bound."""
    if not world.scenario.masked:
        return cohort.members
    update_digests = [member.sha256 for member in cohort.members]
    if outcome(world, cohort.round).void:
        return ()
    model_file = world.parent.bytes_of(keys.Model(world.settings.name, cohort.round))
    if world.masking.mean(update_digests, layout.load(model_file)) is None:
        return ()
    return cohort.members


def threshold(world: World) -> int:
    """Return t, the number of shares that reconstruct a secret."""
    secure = world.settings.secure_aggregation
    assert secure is not None
    assert secure.threshold is not None
    return secure.threshold


def check(world: World, cohorts: list[Cohort]) -> None:
    """Raise Violation if a client revealed a forbidden share, or an outcome contradicts the answers."""
    for client in world.scenario.clients:
        for round_ in range(len(cohorts)):
            _check_one_cohort_per_round(world, client, round_)
            _check_recorded_before_revealing(world, client, round_)
        _check_charged_before_masking(world, client)
    for cohort in cohorts:
        _check_outcome(world, cohort, outcome(world, cohort.round))


def _attempted_answers(world: World, client: str, round_: int) -> list[tuple[Creation, UnmaskAnswer]]:
    """Return all answers that the client's functions tried to upload, successfully or not."""
    key = str(keys.UnmaskAnswer(world.settings.name, client, round_))
    # An upload without an event id comes from another tool.
    uploads = [upload for upload in world.parent.attempts if upload.key == key and upload.event_id]
    return [(upload, UnmaskAnswer.from_bytes(upload.data, key)) for upload in uploads]


def _check_one_cohort_per_round(world: World, client: str, round_: int) -> None:
    """A client reveals shares for only one cohort per round, and never for both kinds of one client's masks."""
    answers = _attempted_answers(world, client, round_)
    self_mask_owners = set()
    pair_mask_owners = set()
    # A dealer's shares reveal its self mask, and its pairwise masks with the clients in `shares.pairs`.
    for _, answer in answers:
        for dealer, shares in answer.shares.items():
            if shares:
                self_mask_owners.add(dealer)
                pair_mask_owners.update(shares.pairs)

    exposed_clients = self_mask_owners & pair_mask_owners
    if exposed_clients:
        raise Violation(
            "a client's self mask and pairwise masks are never both revealed",
            f"{client}, round {round_}: {sorted(exposed_clients)}",
        )
    if len({answer.cohort_sha256 for _, answer in answers}) > 1:
        raise Violation("one cohort per client and round", f"{client} answered two cohorts in round {round_}")


def _check_recorded_before_revealing(world: World, client: str, round_: int) -> None:
    """Before it reveals shares, a client records the cohort both in a note and in its ledger."""
    state = world.states[client]
    for upload, answer in _attempted_answers(world, client, round_):
        note_key = str(keys.Unmasked(world.settings.name, round_))
        ledger_keys = [
            creation.key
            for creation, entry in entries(world, client, UnmaskedCohort)
            if (entry.round, entry.cohort_sha256) == (round_, answer.cohort_sha256)
        ]
        law = "a cohort is recorded before shares are revealed"
        for key in [note_key, *ledger_keys]:
            if not state.existed_at(key, upload.step - 1):
                raise Violation(law, f"{upload.by} had not written {key}")
        if not ledger_keys:
            raise Violation(law, f"{upload.by} had not written an entry for round {round_}")


def _check_charged_before_masking(world: World, client: str) -> None:
    if not world.scenario.private:
        return
    charge_steps = {
        charge.round: creation.step
        for creation, charge in entries(world, client, Charge)
        if charge.federation == world.settings.name
    }
    for update in world.masking.plaintexts.values():
        if update.client != client or update.by_hand:
            continue
        if update.round not in charge_steps or charge_steps[update.round] > update.at:  # `at` is a step here
            raise Violation(
                "nothing is masked before it is paid for", f"{client} masked its update of round {update.round}"
            )


def _check_outcome(world: World, cohort: Cohort, decision: Outcome) -> None:
    """Compare an outcome with the answers, the injected faults and the store's clock."""
    invalid_answers_used = world.external.byzantine.invalid_answers & set(decision.answers.values())
    if invalid_answers_used:
        raise Violation("invalid shares are not used", f"round {cohort.round}: {decision.answers}")
    if not decision.void and len(decision.answers) < threshold(world):
        raise Violation("unmasking needs as many answers as the threshold", f"round {cohort.round}: {decision.answers}")
    # The remaining checks ask why unmasking failed. A void cohort or a tampered bucket is reason enough.
    if not decision.void or cohort.void or world.parent.tampered:
        return

    # An outcome repeats the blame and the disputes of the previous round. Check only those that are new.
    previous = None
    blamed = set(decision.faulty)
    disputes = set(decision.disputes)
    if cohort.round > 0:
        previous = outcome(world, cohort.round - 1)
        blamed -= set(previous.faulty)
        disputes -= set(previous.disputes)

    # Only a client for which another tool answered can be at fault. Each dispute must involve such a client.
    at_fault = {client for client, round_ in world.external.by_hand if round_ == cohort.round}
    wrongly_blamed = blamed - at_fault
    disputes_among_honest = [dispute for dispute in disputes if at_fault.isdisjoint(dispute)]
    if wrongly_blamed or disputes_among_honest:
        raise Violation("no honest client is blamed", f"round {cohort.round}: {sorted(blamed)}, {disputes}")
    if not blamed and not disputes:
        # The simulated scenarios set `secure_aggregation.colluding` to 0.
        asked = set(world.scenario.clients) - list_excluded_clients(previous, colluding=0)
        _check_abandonment(world, cohort.round, asked)


def _check_abandonment(world: World, round_: int, asked: set[str]) -> None:
    """Check that the parent had a reason to abandon unmasking.

    Either the deadline has passed, or invalid answers have made the threshold unreachable. In a round that opened
    after the faults ended, fewer clients than the threshold must also have been available.
    """
    name = world.settings.name
    creations = world.parent.first
    frozen = creations[str(keys.Cohort(name, round_))]
    decided = creations[str(keys.Outcome(name, round_))]
    answers = [creations.get(str(keys.UnmaskAnswer(name, client, round_))) for client in asked]
    invalid_answers = [
        answer for answer in answers if answer is not None and answer.sha256 in world.external.byzantine.invalid_answers
    ]
    is_threshold_reachable = len(asked) - len(invalid_answers) >= threshold(world)
    seconds_waited = decided.at - frozen.at
    if is_threshold_reachable and seconds_waited < DEADLINE - _CLOCK_RESOLUTION:
        raise Violation("unmasking is not abandoned early", f"round {round_}, after {seconds_waited:g} s")
    opened = creations[str(keys.Model(name, round_))].at
    # A client may refuse to reveal shares if another tool has answered for it, so it does not count as available.
    regular_clients = [client for client in asked if (client, round_) not in world.external.by_hand]
    online = [client for client in regular_clients if world.is_available(client, opened)]
    opened_after_faults = world.quiet_at is not None and opened >= world.quiet_at
    if opened_after_faults and len(online) >= threshold(world):
        raise Violation(
            "unmasking succeeds if enough clients are available",
            f"round {round_} is void, though {sorted(online)} were available",
        )


def entries(world: World, client: str, kind: type[Entry]) -> list[tuple[Creation, Entry]]:
    """Return the entries of a kind that were ever written to a client's ledger."""
    kind_name = kind.model_fields["kind"].default
    matches = []
    for key, creation in world.states[client].first.items():
        if key.startswith(keys.LEDGERS) and json.loads(creation.data).get("kind") == kind_name:
            matches.append((creation, kind.from_bytes(creation.data, key)))
    return matches
