"""Accidents of private state: it is pruned, loses a release, or is set back to an earlier day, and is repaired."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from fedbucket.client.ledger.ledger import ENTRY
from fedbucket.deployment.self_hosted.retention import list_removable_releases, prune_releases
from fedbucket.protocol import keys
from fedbucket.protocol.weights import layout

if TYPE_CHECKING:
    from tests.simulation.world import World

LOST = "loses its release"
LOST_TWICE = "loses its release, and its parent the copy"
SET_BACK = "is set back to an earlier day"
_STRIKES_AFTER = 9.0  # seconds after the upload
_RESTORED_AFTER = 60.0


class Accidents:
    """Whoever acts on private state without being one of the client's functions.

    Attributes:
        missing: client → what an operator is to put back, by key.
    """

    def __init__(self, world: World) -> None:
        self.missing: dict[str, dict[str, bytes]] = {client: {} for client in world.scenario.clients}
        self._world = world
        self._name = world.settings.name

    def tempt(self, client: str, round_: int) -> None:
        """Let something happen after a client has uploaded for a round."""
        world = self._world
        name = f"the private state of {client} after round {round_}"
        what = world.choices.departure(name, world.scenario.accidents, (LOST, LOST_TWICE, SET_BACK))
        if what is not None:
            world.act(f"{name} {what}", _STRIKES_AFTER, partial(self._strike, client, round_, what))
        if (
            world.choices.departure(f"{client} prunes after round {round_}", world.scenario.accidents, ("",))
            is not None
        ):
            world.act(f"{client} prunes its releases", _STRIKES_AFTER, partial(self._prune, client))

    def is_set_back(self, client: str) -> bool:
        """Return whether the client's account lacks its end."""
        return any(key.startswith(keys.LEDGERS) for key in self.missing[client])

    def restore(self, client: str) -> None:
        """Put back what is missing, and what was exchanged."""
        state = self._world.states[client]
        for key, data in self.missing[client].items():
            if not state.has(key) or state.read(key) != data:
                state.replace(key, data)
        self.missing[client] = {}

    def _strike(self, client: str, round_: int, what: str) -> None:
        """Do it, if the client released that round and none of its functions runs: whoever sets it back stops them."""
        world = self._world
        state = self._world.states[client]
        release = str(keys.Release(self._name, round_))
        update = str(keys.Answer(self._name, client, round_))
        own = state.has(release) and world.parent.has(update) and world.parent.read(update) == state.read(release)
        if world.faults.quiet or self.missing[client] or not own or world.scheduler.is_at_work(client):
            return
        gone = {release}
        if what == SET_BACK and world.scenario.private and not world.others.lacks_updates(client):
            charge = layout.layout_of(state.read(release)).metadata[ENTRY]
            entries = [key for key in state.first if key.startswith(keys.LEDGERS)]
            digests = [state.first[key].sha256 for key in entries]
            if charge not in digests:  # a broken client has rewritten its ledger after an earlier accident
                return
            gone |= set(entries[digests.index(charge) :])
            gone |= {key} if state.has(key := str(keys.Unmasked(self._name, round_))) else set()
        self.missing[client] = {key: state.read(key) for key in sorted(gone)}
        for key in gone:
            state.lose(key)
        if what == LOST_TWICE:
            world.others.lose(update)
        world.act(f"an operator restores the private state of {client}", _RESTORED_AFTER, partial(self.restore, client))

    def _prune(self, client: str) -> None:
        state = self._world.states[client]
        if not self.missing[client]:
            releases = list_removable_releases(state, self._world.parent, self._name)
            prune_releases(state, "data", releases.values())
