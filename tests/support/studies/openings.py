"""A consortium of seven whose masked studies can start without some members, and whose coordinator may lie."""

from contextlib import contextmanager
from dataclasses import replace

from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import read_opening
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.stores import READ_LIMIT
from tests.support.stores.watched import WatchedStore
from tests.support.studies.consortium import MASKED, Consortium

MEMBERS = ("alder", "birch", "cedar", "elm", "fir", "hazel", "larch")
QUORUM = 5


class LargeConsortium(Consortium):
    """`hidden` maps a member to those that the coordinator removes from the opening which it shows that member."""

    def __init__(self):
        super().__init__(MEMBERS)
        self.hidden = {}
        self.refusals = set()

    @contextmanager
    def noting_refusals(self):
        """Record the message with which a member refuses to go on. All other errors propagate."""
        try:
            yield
        except* ConsentRefused as group:
            self.refusals.update(map(str, group.exceptions))

    def deliver(self, event):
        with self.noting_refusals():
            super().deliver(event)

    def sweep_clients(self):
        for client in sorted(set(MEMBERS) - self.offline):
            with self.noting_refusals():
                relay.sweep(self.member(client))

    def start_masked(self, approvals=QUORUM, rounds=2):
        return self.start(rounds=rounds, quorum=QUORUM, terms={"approvals": approvals}, **MASKED)

    def member(self, name):
        member = super().member(name)
        if name not in self.hidden:
            return member
        client = replace(member.client, open_parent=lambda _: self.watch(_Lying(self.bucket, self.hidden[name])))
        return replace(member, client=client)

    def decline(self, settings, client):
        self.approve(settings, client, answer="data")


class _Lying(WatchedStore):
    def __init__(self, bucket, hidden):
        super().__init__(bucket, before=lambda call: 0, after=lambda number: None)
        self._bucket = bucket
        self._hidden = hidden

    def read(self, key, version=None, limit=READ_LIMIT):
        parsed = keys.parse(key)
        if not isinstance(parsed, keys.Opening):
            return super().read(key, version, limit)
        opening = read_opening(self._bucket, parsed.federation)
        ready = {client: decision for client, decision in opening.ready.items() if client not in self._hidden}
        return opening.model_copy(update={"ready": ready}).to_bytes()
