"""Accidents to a client's private state (pruning, a lost release, a rollback), and their repair.

`ExternalActors` calls `Accidents.interfere` when a client uploads an update in a simulated run (a `World`).
A *release* is the copy of an update that a client stores in its private state before uploading it.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from fedbucket.client.ledger.ledger import ENTRY
from fedbucket.deployment.self_hosted.retention import list_removable_releases, prune_releases
from fedbucket.protocol import keys
from fedbucket.protocol.weights import layout

if TYPE_CHECKING:
    from tests.simulation.world import World

RELEASE_LOST = "loses its release"
RELEASE_AND_UPLOAD_LOST = "loses its release, and the parent loses the uploaded copy"
ROLLED_BACK = "is rolled back to a backup"
_HAPPENS_AFTER = 9.0  # seconds after the upload
_RESTORED_AFTER = 60.0  # seconds after the accident


class Accidents:
    """Changes to private state that do not come from the client's own functions.

    Attributes:
        missing: for each client, the objects that an operator must restore, by key.
    """

    def __init__(self, world: World) -> None:
        self.missing: dict[str, dict[str, bytes]] = {client: {} for client in world.scenario.clients}
        self._world = world
        self._name = world.settings.name

    def interfere(self, client: str, round_: int) -> None:
        """Draw and schedule the accidents that follow a client's upload."""
        world = self._world
        name = f"the private state of {client} after round {round_}"
        accident = world.choices.maybe_choose(
            name, world.scenario.accidents, (RELEASE_LOST, RELEASE_AND_UPLOAD_LOST, ROLLED_BACK)
        )
        if accident is not None:
            world.act(f"{name} {accident}", _HAPPENS_AFTER, partial(self._apply_accident, client, round_, accident))

        # This is a yes-or-no draw, so its only option needs no name.
        pruning = world.choices.maybe_choose(f"{client} prunes after round {round_}", world.scenario.accidents, ("",))
        if pruning is not None:
            world.act(f"{client} prunes its releases", _HAPPENS_AFTER, partial(self._prune, client))

    def is_rolled_back(self, client: str) -> bool:
        """Return whether the newest entries of the client's ledger are missing."""
        return any(key.startswith(keys.LEDGERS) for key in self.missing[client])

    def restore(self, client: str) -> None:
        """Restore the client's missing and replaced objects."""
        state = self._world.states[client]
        for key, data in self.missing[client].items():
            if not state.has(key) or state.read(key) != data:
                state.replace(key, data)
        self.missing[client] = {}

    def _apply_accident(self, client: str, round_: int, accident: str) -> None:
        """Apply an accident, if the client has uploaded its own release for the round."""
        world = self._world
        state = self._world.states[client]
        release_key = str(keys.Release(self._name, round_))
        update_key = str(keys.Answer(self._name, client, round_))
        if world.faults.quiet or self.missing[client]:
            return  # fault injection has ended, or an earlier accident is not repaired yet
        if not state.has(release_key) or not world.parent.has(update_key):
            return
        if world.parent.read(update_key) != state.read(release_key):
            return  # the parent holds something other than the client's own release
        if world.scheduler.is_running(client):
            return  # an operator stops the functions before restoring a backup

        lost_keys = {release_key}
        # A client detects a rolled-back ledger by its uploads, so roll the ledger back only if they are all intact.
        if accident == ROLLED_BACK and world.scenario.private and not world.external.lacks_updates(client):
            # The backup predates the round's charge, so that ledger entry and all later entries are lost too.
            charge_digest = layout.layout_of(state.read(release_key)).metadata[ENTRY]
            # `state.first` maps each key to its first creation, in order of time.
            ledger_keys = [key for key in state.first if key.startswith(keys.LEDGERS)]
            digests = [state.first[key].sha256 for key in ledger_keys]
            if charge_digest not in digests:  # a deliberate bug (a mutant) has rewritten the ledger
                return
            charge_index = digests.index(charge_digest)
            lost_keys.update(ledger_keys[charge_index:])
            # With secure aggregation, the client also notes the cohort for which it has revealed its shares.
            cohort_note_key = str(keys.Unmasked(self._name, round_))
            if state.has(cohort_note_key):
                lost_keys.add(cohort_note_key)

        self.missing[client] = {key: state.read(key) for key in sorted(lost_keys)}
        for key in lost_keys:
            state.lose(key)
        if accident == RELEASE_AND_UPLOAD_LOST:
            world.external.lose(update_key)
        world.act(f"an operator restores the private state of {client}", _RESTORED_AFTER, partial(self.restore, client))

    def _prune(self, client: str) -> None:
        state = self._world.states[client]
        if not self.missing[client]:
            releases = list_removable_releases(state, self._world.parent, self._name)
            prune_releases(state, dataset="data", releases=releases.values())
