"""A member spends its budget only on approved studies among confirmed members, whatever the parent forges or replays.

Each member answers a proposed study with a signed decision, which carries its public masking key. The parent publishes
the decisions of the members that are ready in the study's opening record (opening.json).
"""

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fedbucket.client.consortium import relay
from fedbucket.client.consortium.private_keys import read_signing_key
from fedbucket.client.masking.private_key import new_key
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import MemberEntry, Members, read_members, read_opening
from fedbucket.protocol.consortium.signatures import verifying_key
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.stores import exists
from tests.support.federations.arithmetic import FIRST, model_file
from tests.support.settings import PRIVATE
from tests.support.stores.buckets import contents
from tests.support.studies.consortium import ID, MASKED, NAME, Consortium

PARENT_KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))


def open_study(study="first", consortium=None):
    """Return a masked study whose model 0 exists, and for which no client has trained."""
    consortium = consortium or Consortium()
    settings = consortium.start(study, **MASKED)
    consortium.approve(settings)
    consortium.sweep_clients()
    consortium.deliver_until(keys.Model(settings.name, 0))
    consortium.events.clear()
    return consortium, settings


def replace_object(bucket, key, data):
    bucket.remove(str(key))
    bucket.create(str(key), data)


def new_public_key():
    _, public_key = new_key()
    return public_key


def signed(decision, key, **fields):
    """Return `decision` with `fields` changed, and signed with `key`."""
    changed = decision.model_copy(update=fields)
    return changed.model_copy(update={"signature": key.sign(changed.signed_text).hex()})


def assert_refused(consortium, settings, match):
    with pytest.raises(ExceptionGroup) as raised:
        relay.sweep(consortium.member("alder"))
    assert raised.group_contains(ConsentRefused, match=match)
    assert consortium.ledger("alder").charges(settings.sha256) == []
    assert not exists(consortium.bucket, str(keys.Answer(settings.name, "alder", 0)))


# Each forgery changes an opening record's `ready`, which maps each member to its decision.
FORGERIES = {
    "a swapped key": lambda ready: (
        ready | {"birch": ready["birch"].model_copy(update={"masking_key": new_public_key()})}
    ),
    "a key signed by the coordinator": lambda ready: (
        ready | {"birch": signed(ready["birch"], PARENT_KEY, masking_key=new_public_key())}
    ),
    "another member's decision": lambda ready: ready | {"birch": ready["cedar"]},
    "an invented member": lambda ready: ready | {"mallory": signed(ready["birch"], PARENT_KEY, client="mallory")},
    # A masked study needs the key of every member on its roster.
    "a member left out": lambda ready: {client: ready[client] for client in ("alder", "birch")},
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forged_opening_is_refused_before_any_charge(forgery):
    consortium, settings = open_study()
    opening = read_opening(consortium.bucket, settings.name)
    forged = opening.model_copy(update={"ready": FORGERIES[forgery](opening.ready)})
    replace_object(consortium.bucket, keys.Opening(settings.name), forged.to_bytes())
    assert_refused(consortium, settings, "opening.json")


def test_a_decision_from_an_earlier_study_is_refused():
    consortium, first = open_study()
    consortium.settle()
    _, second = open_study("second", consortium)
    earlier = read_opening(consortium.bucket, first.name)
    opening = read_opening(consortium.bucket, second.name)
    replayed = opening.model_copy(update={"ready": opening.ready | {"birch": earlier.ready["birch"]}})
    replace_object(consortium.bucket, keys.Opening(second.name), replayed.to_bytes())
    assert_refused(consortium, second, "not signed for this study by birch")


def test_clients_shown_different_keys_cannot_be_unmasked():
    consortium, settings = open_study()
    opening = read_opening(consortium.bucket, settings.name)
    colluder_key = read_signing_key(consortium.states["cedar"], NAME)
    alders_view = opening.ready | {"cedar": signed(opening.ready["cedar"], colluder_key, masking_key=new_public_key())}
    # A member uses the copy of the opening in its private state, so only alder sees this second key of cedar.
    consortium.states["alder"].create(
        str(keys.Opening(settings.name)), opening.model_copy(update={"ready": alders_view}).to_bytes()
    )
    consortium.settle()
    answer = consortium.bucket.read(str(keys.UnmaskAnswer(settings.name, "birch", 0)))
    # Alder and birch have each other's correct keys. Birch still cannot read alder's share, because the two clients
    # were shown different keys for cedar.
    assert b'"alder": null' in answer


def test_a_study_that_starts_without_an_approval_gets_nothing():
    consortium = Consortium()
    settings = consortium.start(quorum=2)
    consortium.approve(settings, "birch", "cedar")
    consortium.settle(after=settings.study.wait)
    assert consortium.ending(settings) == ("rounds", 3)  # it completed all three rounds
    assert consortium.learners["alder"].calls == []
    assert all(keys.is_heartbeat(info.key) for info in consortium.bucket.list(f"{NAME}/updates/alder/"))


@pytest.mark.parametrize("source", ["another study", "another site"])
def test_a_replayed_approval_is_refused(source):
    consortium = Consortium()
    first = consortium.start("first", **MASKED)
    second = consortium.start("second", **MASKED)
    if source == "another study":
        approval = consortium.approval("alder", first)
    else:
        approval = consortium.approval("birch", second)
    consortium.approvals["alder"].create(str(keys.Approval(second.name)), approval.to_bytes())
    assert_refused(consortium, second, "is the decision of")
    assert not exists(consortium.bucket, str(keys.Decision(second.name, "alder")))


def test_settings_that_change_after_the_approval_are_refused():
    consortium, settings = open_study()
    weaker = consortium.settings(privacy=PRIVATE | {"epsilon": 16.0}, **MASKED)
    replace_object(consortium.bucket, keys.Settings(settings.name), weaker.to_bytes())
    assert_refused(consortium, weaker, "settings_sha256 is pinned")


@pytest.mark.parametrize("when", ["before the decision", "after the start"])
def test_changed_task_code_is_refused(when):
    if when == "after the start":
        consortium, settings = open_study()
    else:
        consortium = Consortium()
        settings = consortium.start(**MASKED)
        consortium.approve(settings)
    changed_digest = "8" * 64
    consortium.tasks["alder"] = {changed_digest: "task.py"}
    assert_refused(consortium, settings, "not installed or has changed")
    assert consortium.learners["alder"].calls == []


def test_roster_with_a_non_member_cannot_be_approved():
    consortium = Consortium()
    settings = consortium.start(clients=["alder", "birch", "mallory"], **MASKED)
    with pytest.raises(ConsentRefused, match="not on the member list: mallory"):
        consortium.approve(settings, "alder")


def test_invented_member_changes_the_fingerprint():
    consortium = Consortium()
    confirmed = read_members(consortium.bucket, NAME)
    consortium.entries.append(MemberEntry(id="mallory", signing_key=verifying_key(PARENT_KEY)))
    consortium.admit()
    assert read_members(consortium.bucket, NAME).fingerprint != confirmed.fingerprint
    with pytest.raises(ConsentRefused, match="another member list"):
        consortium.approve(consortium.start(**MASKED), "alder", members=confirmed)


@pytest.mark.parametrize(
    ("change", "message"), [("own key", "another signing key"), ("consortium", "another consortium")]
)
def test_member_list_with_a_wrong_key_or_id_is_refused(change, message):
    consortium = Consortium()
    if change == "own key":
        swapped = (MemberEntry(id="alder", signing_key=verifying_key(PARENT_KEY)), *consortium.entries[1:])
        members = Members(consortium=NAME, id=ID, members=swapped)
    else:
        members = Members(consortium=NAME, id="2" * 64, members=tuple(consortium.entries))
    consortium.bucket.create(str(keys.Members(NAME, 1)), members.to_bytes())
    with pytest.raises(ConsentRefused, match=message):
        consortium.approve(consortium.start(**MASKED), "alder")


def test_a_deleted_masking_key_is_never_recreated():
    consortium, settings = open_study()
    consortium.masking_keys["alder"].remove(str(keys.MaskingKey(settings.name)))
    opening_key = keys.Opening(settings.name)
    opening = consortium.bucket.read(str(opening_key))
    # The parent rewinds the study, so that alder seems not to have decided yet.
    for key in (keys.Decision(settings.name, "alder"), keys.Model(settings.name, 0), opening_key):
        assert exists(consortium.bucket, str(key))
        consortium.bucket.remove(str(key))
    relay.sweep(consortium.member("alder"))
    assert contents(consortium.masking_keys["alder"]) == {}
    consortium.bucket.create(str(opening_key), opening)
    consortium.bucket.create(str(keys.Model(settings.name, 0)), model_file(settings, 0, FIRST))
    assert_refused(consortium, settings, "never recreated")


def test_a_closed_study_is_not_reopened():
    consortium, settings = open_study()
    consortium.offline.add("cedar")
    consortium.settle()
    consortium.settle(after=settings.study.wait)
    # The study has ended without cedar. The parent now pretends that it continues with round 1.
    consortium.bucket.remove(str(keys.Finished(settings.name)))
    replace_object(consortium.bucket, keys.Model(settings.name, 1), model_file(settings, 1, FIRST))
    assert relay.prepare_study(consortium.member("alder"), settings.name) is None  # alder will answer no round


@pytest.mark.parametrize("data", [b"{", b"[" * 10_000, None], ids=["damaged", "huge", "wrong signature"])
def test_an_invalid_decision_counts_as_a_refusal(data):
    """`data` is birch's decision. None stands for a copy of alder's, with birch's name but alder's signature."""
    consortium = Consortium()
    settings = consortium.start(**MASKED)
    consortium.approve(settings, "alder")
    consortium.settle()
    if data is None:
        alders_decision = consortium.bucket.read(str(keys.Decision(settings.name, "alder")))
        data = alders_decision.replace(b"alder", b"birch")
    consortium.bucket.create(str(keys.Decision(settings.name, "birch")), data)
    consortium.settle()
    assert read_opening(consortium.bucket, settings.name).declined == {"birch": "invalid"}


@pytest.mark.parametrize(
    "change", [{"purpose": "Another"}, {"members_sha256": "2" * 64}, {"task_sha256": "3" * 64}, {"wait": 60}]
)
def test_the_approved_digest_covers_every_study_setting(change):
    consortium = Consortium()
    assert consortium.settings(study="first").sha256 != consortium.settings("first", terms=change).sha256
