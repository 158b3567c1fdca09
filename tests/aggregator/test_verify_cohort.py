"""A parent that decides a round otherwise than its settings have it, and makes the model that follows from that."""

from collections.abc import Callable

import pytest

from fedbucket.aggregator.inspection import Verdict, verify
from fedbucket.aggregator.next_model import commit
from fedbucket.protocol import keys
from fedbucket.protocol.records import Cohort, Receipt, RejectionCode, StoredUpdate
from fedbucket.protocol.stores.memory import MemoryStore
from tests.support.federations.federation import Federation
from tests.support.settings import federation_settings
from tests.support.stores.buckets import contents

Change = Callable[[Cohort], Cohort]


def decided(change: Change, federation: Federation | None = None) -> list[Verdict]:
    """Return what `verify` says of a round whose cohort and receipts were changed before its model was made."""
    federation = federation or Federation(federation_settings(rounds=1)).run()
    cohort = change(federation.cohort(0))
    store = MemoryStore(lambda: 0.0)
    members = {member.client: member for member in cohort.members}
    for name, data in contents(federation.parent_bucket).items():
        match keys.parse(name):
            case keys.Receipt(client=client) if client in members:
                receipt = Receipt.from_bytes(data, name).model_copy(update={"update": members[client]})
                store.create(name, receipt.to_bytes())
            case keys.Cohort():
                store.create(name, cohort.to_bytes())
            case keys.Model(round=1) | keys.Summary() | keys.Finished():
                pass
            case _:
                store.create(name, data)
    commit(store, federation.settings, cohort, 1)
    return list(verify(store, "orchard"))


def with_cedar(**changes: object) -> Change:
    def change(cohort: Cohort) -> Cohort:
        def of(member: StoredUpdate) -> StoredUpdate:
            if member.client == "cedar":
                return member.model_copy(update=changes)
            return member

        return cohort.model_copy(update={"members": tuple(map(of, cohort.members))})

    return change


def test_what_the_settings_give_is_good() -> None:
    assert [found.verdict for found in decided(lambda cohort: cohort)] == ["good"]


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (with_cedar(num_examples=10**9), "validated again, it is accepted with"),
        (with_cedar(norm=1e-9), "validated again, it is accepted with"),
        (with_cedar(metrics={"accuracy": 1.0}), "validated again, it is accepted with"),
        (lambda cohort: cohort.model_copy(update={"members": cohort.members * 2}), "by the rules of [round]"),
        (lambda cohort: cohort.model_copy(update={"members": cohort.members[::-1]}), "by the rules of [round]"),
        (
            lambda cohort: cohort.model_copy(update={"members": cohort.members[:1], "absent": ("birch", "cedar")}),
            "by the rules of [round]",
        ),
        (lambda cohort: cohort.model_copy(update={"members": (), "void": True}), "by the rules of [round]"),
    ],
    ids=["weight", "norm", "metrics", "twice", "order", "no quorum", "void"],
)
def test_a_round_that_was_decided_otherwise_is_bad(change: Change, said: str) -> None:
    (found,) = decided(change)
    assert found.verdict == "bad"
    assert said in found.detail


def test_a_sound_update_that_was_rejected_is_found() -> None:
    federation = Federation(federation_settings(rounds=1)).run()
    key = str(keys.Receipt("orchard", 0, "cedar"))
    receipt = Receipt.from_bytes(federation.parent_bucket.read(key), key)
    lie = receipt.model_copy(update={"outcome": "rejected", "update": None, "code": RejectionCode.NORM, "detail": ""})
    federation.parent_bucket.replace(key, lie.to_bytes())
    (found,) = decided(
        lambda cohort: cohort.model_copy(
            update={"members": cohort.members[:2], "rejected": {"cedar": RejectionCode.NORM}}
        ),
        federation,
    )
    assert "its receipt: rejected, norm; validated again, it is accepted" in found.detail


def lie_about_cedar(federation: Federation, outcome: str) -> list[Verdict]:
    key = str(keys.Receipt("orchard", 0, "cedar"))
    receipt = Receipt.from_bytes(federation.parent_bucket.read(key), key)
    code = RejectionCode.NORM if outcome == "rejected" else None
    lie = receipt.model_copy(update={"outcome": outcome, "update": None, "code": code})
    federation.parent_bucket.replace(key, lie.to_bytes())
    if code:
        named = {"rejected": {"cedar": code}}
    else:
        named = {"withdrawn": ("cedar",)}
    return decided(lambda cohort: cohort.model_copy(update={"members": cohort.members[:2]} | named), federation)


def test_a_withdrawal_that_nobody_sent_is_found() -> None:
    (found,) = lie_about_cedar(Federation(federation_settings(rounds=1)).run(), "withdrawn")
    assert "cedar has no answer in the bucket, but has a receipt with the outcome withdrawn" in found.detail


def test_a_rejected_update_that_was_removed_without_record_is_found() -> None:
    federation = Federation(federation_settings(rounds=1)).run()
    federation.parent_bucket.remove(str(keys.Answer("orchard", "cedar", 0)))
    (found,) = lie_about_cedar(federation, "rejected")
    assert "cedar has no answer in the bucket, but has a receipt with the outcome rejected" in found.detail


@pytest.mark.parametrize("gone", [(3,), (2, 3), (1, 2, 3)])
def test_a_run_that_has_lost_its_last_models_is_bad(gone: tuple[int, ...]) -> None:
    federation = Federation().run()
    for round_ in gone:
        federation.parent_bucket.remove(str(keys.Model("orchard", round_)))
    found = list(verify(federation.parent_bucket, "orchard"))
    assert [verdict.verdict for verdict in found] == [*["good"] * (3 - len(gone)), "bad"]


def test_a_run_under_way_that_has_lost_a_model_is_bad() -> None:
    federation = Federation().start()
    federation.deliver_until(keys.Model("orchard", 3))
    for key in (keys.Model("orchard", 3), keys.Model("orchard", 2)):
        federation.parent_bucket.remove(str(key))
    last = list(verify(federation.parent_bucket, "orchard"))[-1]
    assert last.verdict == "bad"
    assert last.detail == "round 2 has started, but there is no model 2: models are missing"


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"sha256": "0" * 64}, f"sha256 = {'0' * 64}, expected "),
        ({"model": str(keys.Model("orchard", 1))}, "model = orchard/public/models/000001.safetensors, expected "),
        ({"reason": "patience"}, "reason = patience, expected rounds"),
    ],
)
def test_an_end_that_does_not_fit_the_last_model_is_bad(change: dict[str, str], said: str) -> None:
    federation = Federation().run()
    key = str(keys.Finished("orchard"))
    federation.parent_bucket.replace(key, federation.ending().model_copy(update=change).to_bytes())
    found = list(verify(federation.parent_bucket, "orchard"))
    assert [verdict.verdict for verdict in found] == ["good", "good", "good", "bad"]
    assert found[-1].detail.startswith(f"{key} does not match the settings and the last model: {said}")


def test_settings_that_were_changed_after_the_run_are_bad() -> None:
    federation = Federation().run()
    key = str(keys.Settings("orchard"))
    federation.parent_bucket.replace(key, federation.parent_bucket.read(key) + b"\n")
    assert "settings_sha256 = " in list(verify(federation.parent_bucket, "orchard"))[-1].detail
