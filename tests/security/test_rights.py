"""The permissions in `docs/specification/architecture.md` suffice for honest parties, and allow nothing else."""

from dataclasses import replace

import pytest

from fedbucket.aggregator.rounds import Parent
from fedbucket.client.rounds import Client
from fedbucket.protocol import keys
from fedbucket.protocol.errors import AccessDenied
from tests.support.federations.arithmetic import FIRST, reference, trained, update_file
from tests.support.federations.federation import Federation
from tests.support.settings import CLIENTS, PRIVATE, federation_settings
from tests.support.stores.permitted import (
    inbox_of_client,
    inbox_of_parent,
    parent_bucket_of_client,
    parent_bucket_of_parent,
)


class Granted(Federation):
    """A federation in which everybody has the rights of the table, and no others."""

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


def test_a_run_needs_no_right_beyond_one_prefix_each():
    federation = Granted().run(duplicates=True)
    assert federation.models == reference(federation.settings, [CLIENTS] * 3)
    without_events = Granted(federation_settings(privacy=PRIVATE)).run(lossy=True)
    assert [without_events.summary(round_).averaged for round_ in range(3)] == [CLIENTS] * 3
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
def test_an_object_in_anothers_place_cannot_be_made_and_the_run_is_as_it_would_be(key: keys.Key):
    federation = Granted()

    def forge() -> None:
        birch = federation.client("birch")
        store = birch.open_parent(birch.settings.agreement[0])
        with pytest.raises(AccessDenied):
            store.create(str(key), update_file(trained(FIRST, "alder", 0), "alder", 0))
        store.create(str(keys.Answer("orchard", "birch", 0)), update_file(trained(FIRST, "birch", 0), "birch", 0))

    federation.instead[("birch", 0)] = forge
    assert federation.run().models == reference(federation.settings, [CLIENTS] * 3)


@pytest.mark.parametrize("key", [keys.Answer("orchard", "alder", 0), keys.Receipt("orchard", 0, "birch")], ids=str)
def test_what_others_sent_and_what_was_decided_on_oneself_cannot_be_read(key: keys.Key):
    federation = Federation().run()
    assert str(key) in federation.folder("")
    store = parent_bucket_of_client(federation.parent_bucket, "birch")
    for look in (store.read, store.stat, lambda key: list(store.list(key))):
        with pytest.raises(AccessDenied):
            look(str(key))
