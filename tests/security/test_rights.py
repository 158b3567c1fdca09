"""The permissions in `docs/specification/architecture.md` suffice for honest parties, and keep clients apart.

A wrapper such as `inbox_of_parent` restricts a store (a client's inbox) to the permissions of one party (the parent).
`reference` computes the expected models from the list of each round's clients.
"""

from dataclasses import replace

import pytest

from fedbucket.aggregator.rounds import Parent
from fedbucket.client.rounds import Client
from fedbucket.protocol import keys
from fedbucket.protocol.errors import AccessDenied
from tests.support.federations.arithmetic import FIRST, reference, trained_weights, update_file
from tests.support.federations.federation import Federation
from tests.support.settings import CLIENTS, PRIVATE, federation_settings
from tests.support.stores.permitted import (
    inbox_of_client,
    inbox_of_parent,
    parent_bucket_of_client,
    parent_bucket_of_parent,
)


class RestrictedFederation(Federation):
    """A federation in which each party has only the documented permissions."""

    @property
    def parent(self) -> Parent:
        parent = super().parent
        return replace(
            parent,
            store=parent_bucket_of_parent(parent.store),
            open_inbox=lambda url: inbox_of_parent(parent.open_inbox(url)),
        )

    def client(self, name: str) -> Client:
        client = super().client(name)
        return replace(
            client,
            open_parent=lambda agreement: parent_bucket_of_client(client.open_parent(agreement), name),
            inbox=inbox_of_client(client.inbox) if client.inbox is not None else None,
        )


def test_documented_permissions_suffice():
    federation = RestrictedFederation().run(duplicates=True)
    assert federation.models == reference(federation.settings, [CLIENTS] * 3)


def test_documented_permissions_suffice_with_dp_and_lost_events():
    without_events = RestrictedFederation(federation_settings(privacy=PRIVATE)).run(lossy=True)
    for round_ in range(3):
        assert without_events.summary(round_).averaged == CLIENTS
    without_events.assert_sound()


@pytest.mark.parametrize(
    "key",
    [
        keys.Answer("orchard", "alder", 0),
        keys.Answer("orchard", "alder", 0, withdrawn=True),
        keys.Receipt("orchard", 0, "birch"),
        keys.Cohort("orchard", 0),
        keys.Model("orchard", 1),
        keys.Finished("orchard"),
        keys.Answer("meadow", "birch", 0),
    ],
    ids=str,
)
def test_client_cannot_write_outside_its_prefix(key: keys.Key):
    federation = RestrictedFederation()

    def forge() -> None:
        birch = federation.client("birch")
        store = birch.open_parent(birch.settings.agreement[0])
        forged_update = update_file(trained_weights(FIRST, "alder", 0), "alder", 0)
        with pytest.raises(AccessDenied):
            store.create(str(key), forged_update)
        honest_update = update_file(trained_weights(FIRST, "birch", 0), "birch", 0)
        store.create(str(keys.Answer("orchard", "birch", 0)), honest_update)

    federation.overrides[("birch", 0)] = forge  # runs in place of birch's handler in round 0
    assert federation.run().models == reference(federation.settings, [CLIENTS] * 3)


@pytest.mark.parametrize("key", [keys.Answer("orchard", "alder", 0), keys.Receipt("orchard", 0, "birch")], ids=str)
def test_client_cannot_read_other_updates_or_receipts(key: keys.Key):
    federation = Federation().run()
    assert str(key) in federation.folder("")
    store = parent_bucket_of_client(federation.parent_bucket, "birch")
    for request in (store.read, store.stat, lambda prefix: list(store.list(prefix))):
        with pytest.raises(AccessDenied):
            request(str(key))
