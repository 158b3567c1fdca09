"""`verify` detects a parent that forges the outcome of unmasking.

With secure aggregation, the clients' answers reveal secret shares of the masks. The outcome is the parent's record of
the secrets that it has reconstructed from these shares, or of why the round is void and who is to blame.
"""

from collections.abc import Callable
from typing import Any

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.diagnostics.inspection import Verdict, verify
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.records import Outcome, Shares
from tests.support.federations.masked import FIVE_CLIENTS, MaskedFederation
from tests.support.federations.unmasking import decide_outcome, garble_shares, outcome, replace_object, start_unmasking

VOID: dict[str, Any] = {"void_because": "answers", "secrets": {}}  # claims that too few clients answered


def answered(*cheated_clients: str) -> MaskedFederation:
    """Return a federation in which all clients have revealed their shares, and the outcome is not yet decided.

    Args:
        cheated_clients: the clients to which birch has sent invalid shares.
    """
    federation = start_unmasking()
    garble_shares(federation, "birch", cheated_clients)
    for client in FIVE_CLIENTS:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    federation.clock.advance(1)
    return federation


def verify_forgery(federation: MaskedFederation, change: Callable[[Outcome], dict[str, Any]]) -> Verdict:
    """Finish the round with an outcome whose fields `change` overrides, and return the verdict of `verify`."""
    # Finish the round in a copy first, to obtain the honest outcome.
    copy = MaskedFederation(federation.settings)
    for info in federation.parent_bucket.list(""):
        copy.parent_bucket.create(info.key, federation.parent_bucket.read(info.key))
    parent_rounds.aggregate(copy.parent, "orchard", 0, "event")
    honest = outcome(copy)
    forged = honest.model_copy(update=change(honest))
    federation.parent_bucket.create(str(keys.Outcome("orchard", 0)), forged.to_bytes())
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert len(federation.models) == 2
    (verdict,) = verify(federation.parent_bucket, "orchard")
    return verdict


def forge_secrets(honest: Outcome) -> dict[str, Any]:
    changed = Shares(own="1" * 64, pairs={})
    return {"secrets": honest.secrets | {"cedar": changed}}


def first_answers(honest: Outcome, count: int) -> dict[str, str]:
    return dict(sorted(honest.answers.items())[:count])


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda honest: VOID, "differs from the outcome recomputed from the answers that it lists"),
        (
            lambda honest: VOID | {"answers": first_answers(honest, 3)},
            "omits answers that were available, from doug, elm",
        ),
        (lambda honest: VOID | {"answers": {}}, "omits answers that were available"),
        (forge_secrets, "mask secrets that do not match"),
        (lambda honest: {"answers": honest.answers | {"elm": "0" * 64}}, "the answers of elm are missing"),
        (
            lambda honest: {"disputes": (("cedar", "doug"),)},
            "differs from the outcome recomputed from the answers that it lists",
        ),
        (lambda honest: {"faulty": ("doug",)}, "differs from the outcome recomputed from the answers that it lists"),
    ],
)
def test_forged_outcome_is_detected(change: Callable[[Outcome], dict[str, Any]], problem: str) -> None:
    verdict = verify_forgery(answered(), change)
    assert verdict.verdict == "bad"
    assert problem in verdict.detail


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "change",
    [
        lambda honest: {"disputes": (("cedar", "alder"),)},
        lambda honest: {"disputes": ()},
        lambda honest: {"suspects": ("elm",)},
        lambda honest: {"faulty": ("cedar",)},
        lambda honest: {"forgiven": False},
        lambda honest: {"void_because": "answers"},
    ],
)
def test_false_blame_is_detected(change: Callable[[Outcome], dict[str, Any]]) -> None:
    # The honest outcome is void because of birch's shares, and records birch's disputes with the three cheated clients.
    # It is *forgiven*: it does not count towards ending the run.
    verdict = verify_forgery(answered("alder", "cedar", "elm"), change)
    assert verdict.verdict == "bad"
    assert "differs from the outcome recomputed from the answers that it lists" in verdict.detail


@pytest.mark.parametrize("cheated_clients", [(), ("alder", "cedar", "elm")])
def test_honest_outcome_verifies(cheated_clients: tuple[str, ...]) -> None:
    assert verify_forgery(answered(*cheated_clients), lambda honest: {}).verdict == "good"


def test_answer_replaced_after_the_outcome_is_reported() -> None:
    federation = answered()
    cohort = federation.cohort(0)
    assert cohort is not None
    assert decide_outcome(federation, cohort) is not None
    replace_object(federation, keys.UnmaskAnswer("orchard", "alder", 0), b"{}")
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    assert len(federation.models) == 2
    (verdict,) = verify(federation.parent_bucket, "orchard")
    assert verdict.verdict == "bad"
    assert "the answers of alder are missing" in verdict.detail
