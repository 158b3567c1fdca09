"""Let `fedbucket doctor` test the permissions of the parent's deployed functions.

The command writes a small object, the probe, which triggers a function. The function tries the actions listed here,
each of which must be either allowed or denied, and stores the results.

An *inbox* is a client's own bucket, in which the parent creates *tickets* that trigger the client's function.
"""

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from fedbucket.aggregator.rounds import Parent
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.probing import Permission, ProbeResponder, read_alerts_flag
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import Store, exists


def make_responder(parent: Parent, clock: Callable[[], float], environment: Mapping[str, str]) -> ProbeResponder:
    """Return the responder that answers probes in the parent bucket."""
    source_folder = Path(__file__).parent
    return ProbeResponder(
        home=parent.store,
        permissions=lambda: _permissions(parent),
        checks=lambda: (),  # the parent has no further checks
        side=source_folder,  # this code is hashed to identify the deployed version
        clock=clock,
        alerts=read_alerts_flag(environment),
    )


def _permissions(parent: Parent) -> Iterator[Permission]:
    """Yield the permissions to test in the inbox of every consortium member and every federation's client."""
    for folder in parent.store.folders():  # each is named after a consortium or a stand-alone federation
        members = read_members(parent.store, folder)  # None unless it is a consortium
        if members is not None:
            ticket_prefix = keys.tickets(keys.study_name(folder, "probe"))  # "probe" is a placeholder study
            for member in members.members:
                if member.inbox:
                    yield from _inbox_permissions(parent.open_inbox(member.inbox), ticket_prefix)
        if exists(parent.store, str(keys.Settings(folder))):
            for entry in read_settings(parent.store, folder).client:
                if entry.inbox is not None:
                    yield from _inbox_permissions(parent.open_inbox(entry.inbox), keys.tickets(folder))


def _inbox_permissions(inbox: Store, ticket_prefix: str) -> Iterator[Permission]:
    """Yield the tests: the parent may list and create tickets, but not delete them or list the bucket."""
    yield Permission(inbox, "list", ticket_prefix)
    yield Permission(inbox, "create in", ticket_prefix)
    yield Permission(inbox, "delete from", ticket_prefix, granted=False)
    yield Permission(inbox, "list", "", granted=False)  # "": the whole bucket
