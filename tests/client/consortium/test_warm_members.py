"""A member whose function instance stays warm, and so keeps its caches, through several studies."""

from dataclasses import replace

import pytest

from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.stores import exists
from fedbucket.protocol.triggers.events import ObjectCreated
from tests.support.stores.buckets import contents
from tests.support.stores.watched import Crash, CrashingStore
from tests.support.studies.consortium import Consortium


class WarmConsortium(Consortium):
    def __init__(self):
        self.log = Crash()  # without arguments, it only records the store calls
        self._members = {}
        super().__init__(["alder", "birch"], budget=100.0, watch=lambda store: CrashingStore(store, self.log))

    def member(self, name):
        """Return the same member on every call, so that its caches survive."""
        return self._members.setdefault(name, super().member(name))

    def finish_study(self, name, **sections):
        self.approve(self.start(name, rounds=1, **sections))
        self.settle()

    def open_second_round(self, name):
        """Return alder's ticket for round 1 of a new study."""
        settings = self.start(name, rounds=3)
        self.approve(settings)
        self.sweep_clients()
        ticket = keys.Ticket(settings.name, 1)
        self.deliver_until(ticket)
        return ObjectCreated("alder", str(ticket), "ticket")


def list_requests(earlier_studies):
    """Return alder's store calls in one round, after `earlier_studies` studies with DP and as many without."""
    consortium = WarmConsortium()
    for number in range(earlier_studies):
        consortium.finish_study(f"private-{number}")
        consortium.finish_study(f"open-{number}", privacy={"mechanism": "none"})
    ticket = consortium.open_second_round("last")
    consortium.log.calls.clear()
    consortium.deliver(ticket)
    return consortium.log.calls


def test_earlier_studies_add_no_requests_to_a_round():
    requests = list_requests(earlier_studies=2)
    assert len(requests) == len(list_requests(earlier_studies=0))
    assert requests.count("list ledger/") == 1


def test_a_backup_without_another_study_is_detected():
    consortium = WarmConsortium()
    ticket = consortium.open_second_round("long")
    consortium.events.clear()  # the study "long" waits until `ticket` is delivered below
    state = consortium.states["alder"]
    backup = contents(state)
    other = consortium.start("other", rounds=1)
    consortium.approve(other)
    for name in other.roster:
        relay.prepare_study(consortium.member(name), other.name)
    consortium.deliver_until()  # without a key, this delivers all events
    assert consortium.charged_rounds(other)["alder"] == [0]

    # Restore the backup, which lacks the other study's charge.
    for key in contents(state).keys() - backup.keys():
        state.remove(key)
    with pytest.raises(LedgerError, match="privacy restore"):
        consortium.deliver(ticket)
    assert len(consortium.ledger("alder").chain().charges) == 1  # only round 0 of "long"


def test_a_withdrawal_during_training_stops_the_release():
    consortium = WarmConsortium()
    ticket = consortium.open_second_round("long")
    study = keys.parse(ticket.key).federation
    member = consortium.member("alder")

    def learn(assignment):
        consortium.approvals["alder"].create(str(keys.Revocation(study)), b"{}")
        return member.client.learn(assignment)

    client = replace(member.client, learn=learn, known_entries=member.client.entries)  # keep the cached ledger
    relay.handle(replace(member, client=client), ticket)
    assert exists(consortium.states["alder"], str(keys.Attempt(study, 1, 0)))  # training for round 1 did start
    assert not exists(consortium.states["alder"], str(keys.Release(study, 1)))
