"""Verify a secure aggregation round's outcome against its cohort and the clients' answers."""

from fedbucket.aggregator.next_model import read_last_outcome, read_outcome
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.unmasking import (
    clients_to_ask,
    compute_outcome,
    open_unmasking,
    outcome_without_quorum,
    read_answers,
    unmask_deadline,
)
from fedbucket.protocol import keys
from fedbucket.protocol.records import Cohort, Outcome, UnmaskAnswer
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store


def find_outcome_discrepancy(store: Store, settings: FederationSettings, cohort: Cohort) -> str | None:
    """Return what is wrong with the outcome of a round; None if nothing is.

    A parent that declares a round void before its clients have answered is not detected, because they then never
    answer.

    Raises:
        CohortUnreadable: an update of the cohort, or an outcome, is missing or changed.
    """
    outcome = read_outcome(store, settings.name, cohort.round)
    key = keys.Outcome(settings.name, cohort.round)
    before = read_last_outcome(store, settings, cohort.round)
    if not cohort.members:
        sound = outcome_without_quorum(settings, cohort, before, outcome.frozen_by) == outcome
        if sound:
            return None
        return f"{key} is not the expected outcome of a round without a quorum"
    unmasking = open_unmasking(store, settings, cohort, ReadCache(), by_digest=True)
    if not outcome.void and not unmasking.are_secrets(outcome.secrets):
        return f"{key} holds mask secrets that do not match the commitments of the cohort's members"
    answers = read_answers(store, settings, cohort, clients_to_ask(settings, before))
    accepted = {client: given for client, given in answers.items() if given is not None and unmasking.accepts(given[0])}
    named = {
        client: accepted[client] for client, sha256 in outcome.answers.items() if _has_digest(accepted, client, sha256)
    }
    gone = sorted(outcome.answers.keys() - named.keys())
    if gone:
        return (
            f"the answers of {', '.join(gone)} are missing, differ from the record in {key}, or are not valid for its "
            "cohort"
        )
    if compute_outcome(unmasking, before, named, outcome.frozen_by) != outcome:
        return f"{key} differs from the outcome recomputed from the answers that it lists"
    earlier = {client: given for client, given in accepted.items() if _was_in_time(store, settings, client, outcome)}
    if outcome.void_because == "answers" and not compute_outcome(unmasking, before, named | earlier, "").void:
        return f"{key} omits answers that were available, from {', '.join(sorted(earlier.keys() - named.keys()))}"
    return None


def _has_digest(answers: dict[str, tuple[UnmaskAnswer, str]], client: str, sha256: str) -> bool:
    return client in answers and answers[client][1] == sha256


def _was_in_time(store: Store, settings: FederationSettings, client: str, outcome: Outcome) -> bool:
    """Return whether the parent must have seen a client's answer, by the store's clock.

    An answer after the deadline may have arrived between the parent's reading of the answers and its writing of the
    outcome.
    """
    name = outcome.federation
    round_ = outcome.round
    decisions = keys.Cohort(name, round_), keys.Outcome(name, round_)
    frozen, decided = (store.stat(str(key)).created for key in decisions)
    given = store.stat(str(keys.UnmaskAnswer(name, client, round_))).created
    return given < min(decided, frozen + unmask_deadline(store, settings))
