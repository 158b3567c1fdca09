"""A federation's status, and the verification of its history.

A run's exit status is 0 for success, 1 for failure, and 4 if some client's updates were never averaged.
If both 1 and 4 apply, it is 4. A *void* round closes without a quorum, and leaves the model unchanged.

`federation.overrides[client, round]` replaces a client's handlers in one round, so `lambda: None` makes it absent.
An upload of None is a withdrawal.
"""

import math
from dataclasses import replace

import pytest

from fedbucket.aggregator.diagnostics.inspection import status, verify
from fedbucket.aggregator.diagnostics.study_view import study_status
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.records import Pruned, RemovedUpdate, StoredUpdate
from tests.support.federations.arithmetic import FIRST, Learner, trained_weights, update_file
from tests.support.federations.federation import Federation, copy_bucket
from tests.support.settings import CLIENTS, DEADLINE, PRIVATE, federation_settings
from tests.support.stores.buckets import contents
from tests.support.studies.consortium import Consortium


def answers(federation: Federation) -> dict[str, str]:
    return {answer.client: answer.state for answer in status(federation.parent_bucket, "orchard").answers}


# Status.


def test_a_federation_that_was_not_started_has_no_status():
    federation = Federation()
    with pytest.raises(NotFound):
        status(federation.parent_bucket, "orchard")
    federation.parent_bucket.create("orchard/public/federation.json", federation.settings.to_bytes())
    with pytest.raises(NotFound, match="was not started"):
        status(federation.parent_bucket, "orchard")


def test_new_federation_waits_for_every_client():
    federation = Federation().start()
    federation.clock.advance(30)
    report = status(federation.parent_bucket, "orchard")
    assert report.federation == "orchard"
    assert report.round == 0
    assert report.rounds == 3
    assert report.quorum == 2
    assert report.age == 30
    assert report.deadline == DEADLINE
    assert report.finished is None
    assert report.settings_sha256 == federation.settings.sha256
    assert answers(federation) == dict.fromkeys(CLIENTS, "waiting")


def test_outcome_names_a_client_that_was_never_averaged():
    federation = Federation()
    federation.overrides = {("birch", round_): lambda: None for round_ in range(3)}
    federation.overrides[("birch", 1)] = lambda: federation.upload("birch", 1, b"garbage")
    outcome = status(federation.run().parent_bucket, "orchard").outcome
    assert outcome.never_averaged == {"birch": "absent"}  # the cause in the last round
    assert outcome.learned is True
    assert outcome.exit_status == 4
    assert outcome.warning.startswith("1 of 3 sites took no part in the model. birch: absent")


def test_a_members_copies_show_that_it_was_never_averaged():
    def diverge(assignment):
        update = Learner("birch")(assignment)
        return replace(update, difference={name: change + math.inf for name, change in update.difference.items()})

    consortium = Consortium()
    consortium.learners["birch"] = diverge
    settings = consortium.start(quorum=2, rounds=1, privacy={"mechanism": "none"})
    consortium.approve(settings)
    consortium.settle()
    outcomes = {name: study_status(state, settings).outcome for name, state in consortium.states.items()}
    assert outcomes["birch"].never_averaged == {"birch": "rejected: non-finite"}
    assert outcomes["alder"].never_averaged == {}


def silence_clients(federation: Federation, rounds: tuple[int, ...]) -> None:
    """Make all clients do nothing in these rounds."""
    for client in CLIENTS:
        for round_ in rounds:
            federation.overrides[(client, round_)] = lambda: None


def test_one_averaged_round_counts_as_participation():
    federation = Federation()
    silence_clients(federation, rounds=(1, 2))
    outcome = status(federation.run().parent_bucket, "orchard").outcome
    assert outcome.never_averaged == {}
    assert outcome.exit_status == 0
    assert outcome.warning == "The last 2 rounds were void: the last model is unchanged from the round before."


def test_outcome_warns_if_no_round_was_averaged():
    federation = Federation()
    federation.offline = set(CLIENTS)
    outcome = status(federation.run().parent_bucket, "orchard").outcome
    assert outcome.learned is False
    assert outcome.exit_status == 4
    assert outcome.warning.startswith("No round was averaged, so nothing was learned")


def test_three_void_rounds_are_an_error():
    federation = Federation(federation_settings(rounds=9))
    silence_clients(federation, rounds=(1, 2, 3))
    outcome = status(federation.run().parent_bucket, "orchard").outcome
    assert outcome.reason == "void"
    assert outcome.never_averaged == {}
    assert outcome.exit_status == 1


def test_status_reports_each_clients_state():
    federation = Federation(federation_settings(("alder", "birch", "cedar", "dogwood", "elder"), quorum=3)).start()
    federation.offline = set(federation.settings.roster)
    federation.deliver_all()
    federation.upload("alder", 0, update_file(trained_weights(FIRST, "alder", 0), "alder", 0))
    federation.upload("birch", 0, b"garbage")
    federation.upload("cedar", 0, None)
    assert answers(federation) == {
        "alder": "uploaded",
        "birch": "uploaded",
        "cedar": "uploaded",
        "dogwood": "waiting",
        "elder": "waiting",
    }
    federation.deliver_all()
    # The parent has now examined the three uploads.
    assert list(answers(federation).values()) == ["accepted", "rejected", "withdrawn", "waiting", "waiting"]
    details = {answer.client: answer.detail for answer in status(federation.parent_bucket, "orchard").answers}
    assert details.pop("birch").startswith("not-safetensors: expected a safetensors file")
    assert list(details.values()) == [None] * 4


def test_client_is_late_after_the_deadline():
    federation = Federation().start()
    federation.upload("alder", 0, update_file(trained_weights(FIRST, "alder", 0), "alder", 0))
    federation.clock.advance(DEADLINE - 0.001)
    assert answers(federation) == {"alder": "uploaded", "birch": "waiting", "cedar": "waiting"}
    federation.clock.advance(0.001)
    assert answers(federation) == {"alder": "uploaded", "birch": "late", "cedar": "late"}


def test_status_reports_an_unreadable_update():
    federation = Federation().start()
    federation.upload("alder", 0, b"an update")
    federation.parent_bucket.closed = {str(keys.Answer("orchard", "alder", 0))}  # reading this key now fails
    by_client = {answer.client: answer for answer in status(federation.parent_bucket, "orchard").answers}
    assert by_client["alder"].state == "uploaded"
    assert by_client["birch"].state == "waiting"
    assert by_client["alder"].detail.startswith("cannot be read: ")


def test_status_describes_the_newest_round():
    federation = Federation().start()
    federation.deliver_until(keys.Model("orchard", 2))
    report = status(federation.parent_bucket, "orchard")
    assert report.round == 2
    assert answers(federation) == dict.fromkeys(CLIENTS, "waiting")


def test_finished_status_gives_the_reason():
    federation = Federation().run()
    report = status(federation.parent_bucket, "orchard")
    assert report.round == 3
    assert report.finished == "rounds"
    assert report.answers == []


def test_status_and_verify_do_not_write():
    federation = Federation().start()
    federation.deliver_until(keys.Model("orchard", 1))
    before = contents(federation.parent_bucket)
    status(federation.parent_bucket, "orchard")
    list(verify(federation.parent_bucket, "orchard"))
    assert contents(federation.parent_bucket) == before


# Verify.


def verdicts(federation: Federation, workers: int = 1) -> list[str]:
    return [verdict.verdict for verdict in verify(federation.parent_bucket, "orchard", workers)]


def flip_bit(federation: Federation, key: str, at: int = -1) -> Federation:
    """Flip one bit of a stored object."""
    data = bytearray(federation.parent_bucket.read(key))
    data[at] ^= 1
    federation.parent_bucket.replace(key, bytes(data))
    return federation


def eventful_run() -> Federation:
    """Return a run with a rejection, a withdrawal, an absence and a void round."""
    federation = Federation(federation_settings(rounds=4, stop={"tolerance": 1e-9}))
    federation.overrides = {
        ("alder", 0): lambda: federation.upload("alder", 0, b"garbage"),
        ("birch", 1): lambda: federation.upload("birch", 1, None),
        ("cedar", 1): lambda: None,
        ("alder", 3): lambda: None,
    }
    return federation.run()


@pytest.mark.lengthy
@pytest.mark.parametrize("workers", [1, 3])
def test_untouched_history_verifies(workers: int):
    assert verdicts(eventful_run(), workers) == ["good"] * 4
    private_run = Federation(federation_settings(rounds=2, privacy=PRIVATE)).run()
    assert verdicts(private_run, workers) == ["good"] * 2


def test_a_federation_without_rounds_has_no_history():
    assert verdicts(Federation().start()) == []


@pytest.mark.lengthy
@pytest.mark.parametrize("at", [-1, -30, 100], ids=["last-byte", "middle", "header"])
@pytest.mark.parametrize("round_", [1, 2, 3])
def test_verify_detects_a_changed_model(round_: int, at: int):
    history = verdicts(flip_bit(Federation().run(), f"orchard/public/models/{round_:06d}.safetensors", at))
    producing_round = round_ - 1
    assert history[producing_round] == "bad"
    assert history[:producing_round] == ["good"] * producing_round


@pytest.mark.parametrize("change", [{"absent": ("cedar",)}, {"relative_change": 0.5}, {"void_rounds": 1}])
def test_verify_detects_a_false_summary(change: dict[str, object]):
    federation = Federation().run()
    key = str(keys.Summary("orchard", 1))
    federation.parent_bucket.replace(key, federation.summary(1).model_copy(update=change).to_bytes())
    history = list(verify(federation.parent_bucket, "orchard"))
    assert [verdict.verdict for verdict in history] == ["good", "bad", "good"]
    assert key in history[1].detail


@pytest.mark.lengthy
@pytest.mark.parametrize("at", [-1, 8, 0], ids=["last-byte", "header", "first-byte"])
@pytest.mark.parametrize("round_", [0, 1, 2])
def test_verify_detects_a_changed_update(round_: int, at: int):
    federation = flip_bit(Federation().run(), f"orchard/updates/birch/{round_:06d}.safetensors", at)
    history = list(verify(federation.parent_bucket, "orchard"))
    expected = ["good"] * 3
    expected[round_] = "bad"
    assert [verdict.verdict for verdict in history] == expected
    assert f"updates/birch/{round_:06d}" in history[round_].detail


def test_verify_detects_an_omitted_member():
    federation = Federation().run()
    cohort = federation.cohort(1)
    fewer = cohort.model_copy(update={"members": cohort.members[:2]})
    federation.parent_bucket.replace("orchard/rounds/000001/cohort.json", fewer.to_bytes())
    assert verdicts(federation) == ["good", "bad", "good"]


@pytest.mark.parametrize("missing", ["rounds/000001/cohort.json", "updates/cedar/000001.safetensors"])
def test_missing_object_fails_only_its_round(missing: str):
    federation = Federation().run()
    federation.parent_bucket = copy_bucket(federation, without=f"orchard/{missing}")
    assert verdicts(federation) == ["good", "bad", "good"]


def test_verify_detects_a_change_under_the_same_version():
    """Verification relies on digests, even in a store whose versions cannot be forged."""
    federation = Federation().run()
    bucket = federation.parent_bucket
    key = "orchard/updates/birch/000001.safetensors"
    version = bucket.stat(key).version
    flip_bit(federation, key)
    bucket._objects[key] = replace(bucket._objects[key], version=version)
    assert verdicts(federation) == ["good", "bad", "good"]


# Verify, after old updates have been pruned.


def record_pruning(federation: Federation, round_: int, *members: StoredUpdate) -> Federation:
    """Record these updates as pruned, without removing them."""
    removed = tuple(RemovedUpdate(key=member.key, size=member.size, sha256=member.sha256) for member in members)
    record = Pruned(federation="orchard", round=round_, removed=removed)
    federation.parent_bucket.create(str(keys.Pruned("orchard", round_)), record.to_bytes())
    return federation


def test_verify_reports_a_pruned_round():
    federation = Federation().run()
    members = federation.cohort(1).members
    record_pruning(federation, 1, *members)
    for member in members:
        federation.parent_bucket.remove(member.key)
    history = list(verify(federation.parent_bucket, "orchard"))
    assert [verdict.verdict for verdict in history] == ["good", "pruned", "good"]
    assert history[1].detail.startswith("3 of 3 updates were removed, as recorded in orchard/rounds/000001/pruned.json")
    assert sha256(federation.models[2]) in history[1].detail


def test_partly_pruned_round_counts_as_pruned():
    federation = Federation().run()
    members = federation.cohort(1).members
    federation.parent_bucket.remove(members[1].key)
    assert verdicts(record_pruning(federation, 1, *members)) == ["good", "pruned", "good"]


def test_round_is_recomputed_while_its_updates_exist():
    federation = Federation().run()
    assert verdicts(record_pruning(federation, 1, *federation.cohort(1).members)) == ["good", "good", "good"]


def test_unrecorded_removal_fails_verification():
    federation = Federation().run()
    members = federation.cohort(1).members
    federation.parent_bucket.remove(members[1].key)
    assert verdicts(federation) == ["good", "bad", "good"]
    assert verdicts(record_pruning(federation, 1, members[0], members[2])) == ["good", "bad", "good"]


@pytest.mark.parametrize("change", [{"sha256": "0" * 64}, {"size": 1}], ids=["digest", "size"])
def test_mismatched_pruning_record_fails_verification(change: dict[str, object]):
    federation = Federation().run()
    members = federation.cohort(1).members
    federation.parent_bucket.remove(members[1].key)
    assert verdicts(record_pruning(federation, 1, members[1].model_copy(update=change))) == ["good", "bad", "good"]


def test_changed_update_in_a_pruned_round_is_detected():
    federation = Federation().run()
    members = federation.cohort(1).members
    federation.parent_bucket.remove(members[0].key)
    record_pruning(federation, 1, members[0])
    assert verdicts(federation) == ["good", "pruned", "good"]
    assert verdicts(flip_bit(federation, members[2].key)) == ["good", "bad", "good"]


def test_malformed_pruning_record_fails_verification():
    federation = Federation().run()
    federation.parent_bucket.remove(federation.cohort(1).members[0].key)
    federation.parent_bucket.create("orchard/rounds/000001/pruned.json", b"{}")
    assert verdicts(federation) == ["good", "bad", "good"]


# Verify, after a copy.


def test_copied_bucket_verifies_despite_new_versions():
    federation = eventful_run()
    federation.parent_bucket = copy_bucket(federation)
    member = federation.cohort(0).members[0]
    assert federation.parent_bucket.stat(member.key).version != member.version
    assert verdicts(federation) == ["good"] * 4


def test_a_copied_bucket_with_a_changed_update_is_bad():
    federation = Federation().run()
    federation.parent_bucket = copy_bucket(federation)
    flip_bit(federation, "orchard/updates/birch/000001.safetensors")
    assert verdicts(federation) == ["good", "bad", "good"]
