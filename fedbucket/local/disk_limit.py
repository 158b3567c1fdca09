"""Bound a run's disk use by pruning the updates of early rounds once all updates exceed a limit.

A simulation also drops the unmasking requests of closed rounds, which nothing reads again.
"""

from collections.abc import Mapping
from functools import cached_property
from typing import Protocol

from fedbucket.client.ledger.entries import Entries
from fedbucket.deployment.self_hosted import retention
from fedbucket.protocol import keys
from fedbucket.protocol.masking.cost import count_share_bytes, estimate_request_bytes
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.stores import PrunableStore
from fedbucket.wording import size

_COPIES_PER_UPDATE = 2  # each update is stored twice: in the parent's bucket, and in the client's private state
_SIMULATION_LIMIT = 2**28  # the limit of a simulation, in bytes; its updates are discarded when it ends anyway


class RunBuckets(Protocol):
    """The buckets of a run, as `RunFolder` has them."""

    @property
    def is_lasting(self) -> bool: ...

    @property
    def parent(self) -> PrunableStore: ...

    def state(self, client: str) -> PrunableStore: ...


class DiskLimit:
    """Enforces `keep_bytes` of local.toml.

    Args:
        clients: the run's clients, by id.
        keep_bytes: the limit for the updates and for the clients' copies of them (releases), taken together. Each
            client's newest round is kept regardless.
    """

    def __init__(
        self, run: RunBuckets, federation: str, clients: Mapping[str, ClientSettings], keep_bytes: int
    ) -> None:
        self._run = run
        self._federation = federation
        self._clients = clients
        # `is_lasting` is false for a simulation, whose buckets do not outlive the run.
        self._keep_bytes = keep_bytes if run.is_lasting else min(keep_bytes, _SIMULATION_LIMIT)
        self._pruned_below = 0  # earlier rounds have nothing left to prune
        self._requests_dropped_below = 0
        self._ledger_entries: dict[str, Entries] = {}  # by client

    def estimate_peak_bytes(self, settings: FederationSettings, model_bytes: int) -> int:
        """Return the largest number of bytes that models, updates and requests occupy in a simulation's memory.

        Each update counts once, because both of its copies are the same object in memory. A run on disk ignores the
        estimate.
        """
        models = settings.total_rounds + 1  # with the initial model
        update_bytes = _estimate_update_bytes(settings, model_bytes)
        # One round more than allowed, because old rounds are pruned only after a new round has closed.
        stored_rounds = min(settings.total_rounds, self._count_allowed_rounds(update_bytes) + 1)
        updates = settings.clients_per_round * stored_rounds
        clients = len(settings.client)
        request_bytes = clients * estimate_request_bytes(clients) if settings.secure_aggregation else 0
        return models * model_bytes + updates * update_bytes + request_bytes

    def enforce(self, newest: int) -> str | None:
        """Prune the updates of old rounds. Return a note for the user on the first pruning, and otherwise None."""
        if self._settings.secure_aggregation and not self._run.is_lasting:
            self._drop_requests_below(newest)
        model_bytes = self._run.parent.stat(str(keys.Model(self._federation, newest))).size
        allowed_rounds = self._count_allowed_rounds(_estimate_update_bytes(self._settings, model_bytes))
        stored_rounds = newest - self._pruned_below
        if stored_rounds <= allowed_rounds:
            return None
        is_first_time = self._pruned_below == 0
        # Prune down to three quarters of the limit. Pruning reads every ledger, so it should not run in every round.
        self._pruned_below = newest - max(1, allowed_rounds * 3 // 4)
        self._prune_below(self._pruned_below)
        if not is_first_time or not self._run.is_lasting:
            return None
        rounds_text = "the last round" if allowed_rounds == 1 else f"at most the last {allowed_rounds} rounds"
        return (
            f"from now on only the updates of {rounds_text} are kept, and each removal is recorded. "
            f"Keeping all updates would take more than {size(self._keep_bytes)} (keep_bytes in local.toml)"
        )

    @cached_property
    def _settings(self) -> FederationSettings:
        return read_settings(self._run.parent, self._federation)

    def _drop_requests_below(self, open_round: int) -> None:
        for round_ in range(self._requests_dropped_below, open_round):
            for client in self._clients:
                self._run.parent.remove(str(keys.UnmaskRequest(self._federation, client, round_)))
        self._requests_dropped_below = open_round

    def _count_allowed_rounds(self, update_bytes: int) -> int:
        bytes_per_round = _COPIES_PER_UPDATE * update_bytes * len(self._clients)
        return max(1, self._keep_bytes // bytes_per_round)

    def _prune_below(self, first_kept_round: int) -> None:
        parent = self._run.parent
        for round_, updates in retention.list_removable_updates(parent, self._federation, first_kept_round).items():
            retention.prune(parent, self._federation, round_, updates)
        for client, settings in self._clients.items():
            state = self._run.state(client)
            releases = retention.list_removable_releases(state, parent, self._federation)
            old_releases = [info for round_, info in releases.items() if round_ < first_kept_round]
            entries = self._ledger_entries.setdefault(client, Entries(state))
            retention.prune_releases(state, settings.dataset, old_releases, entries)


def _estimate_update_bytes(settings: FederationSettings, model_bytes: int) -> int:
    """Return the size of an update. With many clients, a masked update consists mostly of secret shares."""
    weight_bytes = 2 * model_bytes if allows_moment_weights(settings) else model_bytes
    share_bytes = count_share_bytes(len(settings.client)) if settings.secure_aggregation else 0
    return weight_bytes + share_bytes
