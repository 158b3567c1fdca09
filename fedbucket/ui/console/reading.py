"""Cached reads for the overviews. Only immutable data are cached: ended studies, and the content of objects."""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Self

from fedbucket.client.consortium.member import Member
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import proposal_key
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import Agreement
from fedbucket.protocol.stores import Store
from fedbucket.studies.monitor.overview import StudyDetails, StudyOverview, read_details
from fedbucket.ui.console.snapshot import Contents, Snapshot


@dataclass
class Memory:
    """The cache that one overview leaves for the next.

    Attributes:
        contents: the bytes of the small objects that were read.
        ended: the ended studies, by bucket, name and the proposal's object version. The version distinguishes two
            studies of the same name, if the bucket was emptied between them.
    """

    contents: Contents = field(default_factory=dict)
    ended: dict[tuple[str, str, str], StudyDetails] = field(default_factory=dict)


class Reading:
    """The reads of one page. When its block ends, the cache keeps only the entries that the page has used.

    Example:
        with Reading(memory) as reading:
            details = reading.read_details(reading.view(store), "cardio.count", None)
    """

    def __init__(self, memory: Memory) -> None:
        self._memory = memory
        self._used = Memory()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._memory.contents = self._used.contents
        self._memory.ended = self._used.ended

    def view(self, store: Store, *groups: str) -> Snapshot:
        """Return a snapshot of a bucket. Each prefix in `groups` is listed only once, and "" is the whole bucket."""
        snapshot = Snapshot(store, earlier=self._memory.contents, current=self._used.contents)
        snapshot.group(groups)
        return snapshot

    def view_member(self, member: Member) -> Member:
        """Return the member with snapshots of its buckets."""
        parents: dict[str, Snapshot] = {}

        def open_parent(agreement: Agreement) -> Snapshot:
            store = member.client.open_parent(agreement)
            return parents.setdefault(store.url, self.view(store))  # all studies in a bucket share one snapshot

        client = replace(
            member.client,
            state=self.view(member.state, ""),  # "": list the whole bucket only once
            open_parent=open_parent,
            known_entries=None,  # drop the cached ledger entries, so that the ledger is read from the snapshot
        )
        cached_member = replace(member, client=client, approvals=self.view(member.approvals, ""))
        _snapshot_uploads(cached_member)
        return cached_member

    def read_details(self, store: Store, name: str, client: str | None) -> StudyDetails:
        """Return a study's details, from the cache if the study had ended before.

        With a `client`, the details include that client's rejected updates.
        """
        if keys.consortium_of(name):
            key = proposal_key(name)
        else:
            key = str(keys.Settings(name))  # a stand-alone federation has no proposal, so use its settings
        try:
            proposal = store.stat(key)
        except FedbucketError as error:
            return StudyDetails(StudyOverview(name, "unreadable", result=str(error)))
        cache_key = (store.url, name, proposal.version)
        details = self._memory.ended.get(cache_key)
        if details is None:
            _group_objects(store, name)
            details = read_details(store, name, client)
        if details.status is not None and details.status.finished:
            self._used.ended[cache_key] = details
        return details


def _snapshot_uploads(member: Member) -> None:
    """Put the listing of a member's uploads into its snapshot now, before its private state is listed.

    The overview warns of any upload that has no charge in the privacy ledger, which is kept in private state. A round
    is charged before it is uploaded, so the later listing has the charge of every listed upload. In the other order, a
    round that is answered between the two listings would cause a false warning.
    """
    for membership in member.client.settings.consortium:
        if not membership.relayed:  # a relayed member cannot read the shared bucket from this machine
            with suppress(FedbucketError, OSError):  # the overview reports an unreadable bucket when it lists studies
                member.open_parent(membership.name).list(keys.member_uploads(membership.name, member.id))


def _group_objects(store: Store, name: str) -> None:
    """Make a snapshot list a study's public objects, its rounds and each client's updates with one listing each."""
    if not isinstance(store, Snapshot):
        return
    store.group([keys.public(name), keys.rounds(name)])
    with suppress(FedbucketError):  # `read_details` reports unreadable settings
        store.group(keys.updates(name, client) for client in read_settings(store, name).roster)
