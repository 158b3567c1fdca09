"""A parent that says what is not so of the answers to a cohort: whoever may read its bucket finds it out."""

from collections.abc import Callable
from typing import Any

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.inspection import Verdict, verify
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.unmasking import decide_outcome
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.records import Outcome, Shares
from tests.support.federations.masked import FIVE, MaskedFederation
from tests.support.federations.unmasking import garbled, opened, outcome, replaced

VOID: dict[str, Any] = {"void_because": "answers", "secrets": {}}


def answered(*sealed_nothing_for: str) -> MaskedFederation:
    """Return a federation whose first cohort has all answers and no outcome; birch sealed garbage for some."""
    federation = opened()
    garbled(federation, "birch", sealed_nothing_for)
    for client in FIVE:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    federation.clock.advance(1)
    return federation


def ended(federation: MaskedFederation, change: Callable[[Outcome], dict[str, Any]]) -> Verdict:
    """Let the parent write another outcome than the true one, and go on with it; return what `verify` says."""
    copy = MaskedFederation(federation.settings)
    for info in federation.parent_bucket.list(""):
        copy.parent_bucket.create(info.key, federation.parent_bucket.read(info.key))
    parent_rounds.aggregate(copy.parent, "orchard", 0, "event")
    true = outcome(copy)
    false = true.model_copy(update=change(true))
    federation.parent_bucket.create(str(keys.Outcome("orchard", 0)), false.to_bytes())
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert len(federation.models) == 2
    (verdict,) = verify(federation.parent_bucket, "orchard")
    return verdict


def other_secrets(true: Outcome) -> dict[str, Any]:
    changed = Shares(own="1" * 64, pairs={})
    return {"secrets": true.secrets | {"cedar": changed}}


def first(true: Outcome, count: int) -> dict[str, str]:
    return dict(sorted(true.answers.items())[:count])


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda true: VOID, "differs from the outcome recomputed from the answers that it lists"),
        (lambda true: VOID | {"answers": first(true, 3)}, "omits answers that were available, from doug, elm"),
        (lambda true: VOID | {"answers": {}}, "omits answers that were available"),
        (other_secrets, "mask secrets that do not match"),
        (lambda true: {"answers": true.answers | {"elm": "0" * 64}}, "the answers of elm are missing"),
        (
            lambda true: {"disputes": (("cedar", "doug"),)},
            "differs from the outcome recomputed from the answers that it lists",
        ),
        (lambda true: {"faulty": ("doug",)}, "differs from the outcome recomputed from the answers that it lists"),
    ],
)
def test_a_false_outcome_of_a_sound_round_is_found(change: Callable[[Outcome], dict[str, Any]], problem: str) -> None:
    verdict = ended(answered(), change)
    assert verdict.verdict == "bad"
    assert problem in verdict.detail


@pytest.mark.parametrize(
    "change",
    [
        lambda true: {"disputes": (("cedar", "alder"),)},
        lambda true: {"disputes": ()},
        lambda true: {"suspects": ("elm",)},
        lambda true: {"faulty": ("cedar",)},
        lambda true: {"forgiven": False},
        lambda true: {"void_because": "answers"},
    ],
)
def test_a_parent_that_blames_another_is_found(change: Callable[[Outcome], dict[str, Any]]) -> None:
    verdict = ended(answered("alder", "cedar", "elm"), change)
    assert (
        verdict.verdict,
        "differs from the outcome recomputed from the answers that it lists" in verdict.detail,
    ) == ("bad", True)


@pytest.mark.parametrize("sealed_nothing_for", [(), ("alder", "cedar", "elm")])
def test_the_true_outcome_is_good(sealed_nothing_for: tuple[str, ...]) -> None:
    assert ended(answered(*sealed_nothing_for), lambda true: {}).verdict == "good"


def test_an_answer_that_is_replaced_after_the_outcome_stops_no_round_and_is_named() -> None:
    federation = answered()
    cohort = federation.cohort(0)
    assert cohort is not None
    assert decide_outcome(federation.parent_bucket, federation.settings, cohort, "event", ReadCache()) is not None
    replaced(federation, keys.UnmaskAnswer("orchard", "alder", 0), b"{}")
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert len(federation.models) == 2
    (verdict,) = verify(federation.parent_bucket, "orchard")
    assert (verdict.verdict, "the answers of alder are missing" in verdict.detail) == ("bad", True)
