"""A consortium in memory: the production handlers of the parent and of every member, with a clock moved by hand."""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import numpy as np

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.aggregator.studies import propose
from fedbucket.client.checkpoints import pace_of_function
from fedbucket.client.consortium import relay
from fedbucket.client.consortium.approvals import Approval
from fedbucket.client.consortium.copies import copy_proposal
from fedbucket.client.consortium.deciding import record_approval
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.private_keys import create_signing_key
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.rounds import Client
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import MemberEntry, Members, list_member_lists, read_members
from fedbucket.protocol.consortium.signatures import verifying_key
from fedbucket.protocol.documents import find
from fedbucket.protocol.records import Finished
from fedbucket.protocol.settings import Budget, ClientSettings, FederationSettings, Membership
from fedbucket.protocol.stores import Store
from fedbucket.protocol.triggers.events import ObjectCreated
from tests.support.federations.arithmetic import FIRST, Learner, model_file
from tests.support.settings import CLIENTS, PRIVATE, federation_settings
from tests.support.stores.buckets import Bucket, Clock
from tests.support.stores.watched import suppress_injected_failures

NAME = "grove"
ID = "1" * 64
TASK = "7" * 64  # the digest of the task that every member has installed
DAY = 86400
TIME_LIMIT = 20
MASKED = {"secure_aggregation": {"colluding": 1}, "strategy": {"name": "fedavg", "weights": "uniform"}}


class Consortium:
    """The buckets of a consortium, and everyone who acts on them.

    Attributes:
        bucket: the parent bucket.
        watch: wraps each store that a handler gets, for example to inject failures.
        events: the storage events that have not been delivered yet.
        entries: the members that have joined. `admit` publishes them as a new member list.
        offline: clients whose functions do not run.
        tasks: for each client, the file names of its installed tasks, by digest.
    """

    def __init__(
        self,
        clients: Sequence[str] = CLIENTS,
        budget: float | Budget = 20.0,
        watch: Callable[[Store], Store] = lambda store: store,
    ) -> None:
        self.clock = Clock()
        self.watch = watch
        self.events: list[ObjectCreated] = []
        self.offline: set[str] = set()
        if not isinstance(budget, Budget):
            budget = Budget(unit="client", adjacency="replace-one", epsilon=budget, delta=1e-5)
        self.budget = budget
        self.bucket = self._bucket_with_events("parent")
        self.inboxes = {}
        self.states = {}
        self.approvals = {}
        self.masking_keys = {}
        self.learners = {}
        self.tasks = {}
        self.entries = []
        self._random = Random(0)
        self._normals = np.random.default_rng(0).standard_normal
        self._timer_firings = 0
        for client in clients:
            self.join(client)
        self.admit()

    def join(self, client: str) -> None:
        self.inboxes[client] = self._bucket_with_events(client)
        for buckets in (self.states, self.approvals, self.masking_keys):
            buckets[client] = Bucket(self.clock)
        self.learners[client] = Learner(client)
        self.tasks[client] = {TASK: "task.py"}
        self.ledger(client).open(self.budget.unit, self.budget.adjacency, self._random.randbytes(32))
        key = create_signing_key(self.states[client], NAME, self._random.randbytes)
        self.entries.append(MemberEntry(id=client, signing_key=verifying_key(key)))

    def admit(self) -> None:
        members = Members(consortium=NAME, id=ID, members=tuple(self.entries))
        list_number = len(list_member_lists(self.bucket, NAME))
        self.bucket.create(str(keys.Members(NAME, list_number)), members.to_bytes())

    @property
    def parent(self) -> Parent:
        def open_inbox(url: str) -> Store:
            return self.watch(self.inboxes[url.removeprefix("gs://")])

        return Parent(self.watch(self.bucket), open_inbox, TIME_LIMIT)

    def member(self, name: str) -> Member:
        settings = ClientSettings(
            id=name, data="data", budget=self.budget, consortium=(Membership(name=NAME, id=ID, parent="gs://parent"),)
        )
        client = Client(
            settings=settings,
            open_parent=lambda _: self.watch(self.bucket),
            inbox=self.watch(self.inboxes[name]),
            state=self.watch(self.states[name]),
            learn=self.learners[name],
            normals=self._normals,
            time_limit=TIME_LIMIT,
            pace=pace_of_function(self.clock, TIME_LIMIT),
            random_bytes=self._random.randbytes,
        )
        masking_keys = self.watch(self.masking_keys[name])
        return Member(
            client, self.watch(self.approvals[name]), masking_keys, self.clock, lambda: self.tasks[name], has_torch=True
        )

    def settings(self, study: str = "first", **sections: Any) -> FederationSettings:
        """Return a study's settings. By default, it has differential privacy and needs all members for its quorum."""
        clients = sections.pop("clients", [entry.id for entry in self.entries])
        terms = {"purpose": "A test", "members_sha256": read_members(self.bucket, NAME).sha256, "task_sha256": TASK}
        terms |= sections.pop("terms", {})  # overrides of the [study] section
        sections = {"privacy": PRIVATE, "quorum": len(clients), "study": terms} | sections
        return federation_settings(clients, name=keys.study_name(NAME, study), **sections)

    def start(self, study: str = "first", **sections: Any) -> FederationSettings:
        """Propose a study. Its rounds begin only after the members have approved it."""
        settings = self.settings(study, **sections)
        propose(self.bucket, settings, model_file(settings, 0, FIRST))
        return settings

    def approval(self, client: str, settings: FederationSettings, **fields: Any) -> Approval:
        """Return a client's approval of a study, valid for 60 days, without storing it."""
        defaults = {
            "federation": settings.name,
            "client": client,
            "settings_sha256": settings.sha256,
            "answer": "ready",
            "members": read_members(self.bucket, NAME, settings.study.members_sha256),
            "task_sha256": settings.study.task_sha256,
            "approver": "tester",
            "decided_at": int(self.clock()),
            "expires_at": int(self.clock()) + 60 * DAY,
        }
        return Approval(**defaults | fields)

    def approve(self, settings: FederationSettings, *clients: str, **fields: Any) -> None:
        """Record a decision at each of these clients, or at every client of the roster if none is named."""
        for client in clients or settings.roster:
            member = self.member(client)
            copy_proposal(member, settings.name)
            record_approval(member, settings, self.approval(client, settings, **fields))

    def deliver(self, event: ObjectCreated) -> None:
        if event.bucket == "parent":
            parent_rounds.handle(self.parent, event)
        elif event.bucket not in self.offline:
            relay.handle(self.member(event.bucket), event)

    def deliver_until(self, key: keys.Key | None = None) -> None:
        """Deliver events in order, until the event for `key` is next. Without a key, deliver all events."""
        while self.events and self.events[0].key != str(key):
            with suppress_injected_failures():
                self.deliver(self.events.pop(0))
        assert key is None or self.events, f"{key} was never created"

    def sweep_clients(self) -> None:
        for client in sorted(set(self.states) - self.offline):
            with suppress_injected_failures():
                relay.sweep(self.member(client))

    def sweep_parent(self) -> None:
        self._timer_firings += 1
        with suppress_injected_failures():
            parent_rounds.sweep(self.parent, f"timer:{self._timer_firings}")

    def settle(self, after: float = 0) -> None:
        """Advance the clock by `after` seconds, then fire timers and deliver events until nothing more is created."""
        self.clock.advance(after)
        previous_count = None
        count = self._count_objects()
        while count != previous_count:
            previous_count = count
            self.sweep_clients()
            self.deliver_until()
            self.sweep_parent()
            self.deliver_until()
            count = self._count_objects()

    def ledger(self, client: str, dataset: str = "data") -> Ledger:
        return Ledger(self.states[client], dataset)

    def charged_rounds(self, settings: FederationSettings) -> dict[str, list[int]]:
        return {
            client: [charge.round for charge in self.ledger(client).charges(settings.sha256)] for client in self.states
        }

    def ending(self, settings: FederationSettings) -> tuple[str, int] | None:
        """Return why and at which round a study ended, or None if it has not ended."""
        finished = find(self.bucket, str(keys.Finished(settings.name)), Finished)
        if finished is None:
            return None
        return finished.reason, finished.round

    def assert_clean(self) -> None:
        """Assert that no masking key and no reservation is left."""
        for client in self.states:
            assert list(self.masking_keys[client].list("")) == [], client
            assert self.ledger(client).chain().reservations == {}, client

    def _count_objects(self) -> int:
        count = 0
        for bucket in (self.bucket, *self.states.values()):
            objects = list(bucket.list(""))
            count += len(objects)
        return count

    def _bucket_with_events(self, name: str) -> Bucket:
        return Bucket(self.clock, f"memory://{name}", lambda key: self.events.append(ObjectCreated(name, key, key)))
