"""The lines that a connection prints: every step for a command, and a few rounds for a script."""

import math
import time
from collections.abc import Callable

from fedbucket.client.context import Client
from fedbucket.client.ledger.caveats import describe_caveats
from fedbucket.client.ledger.entries import LedgerSnapshot
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.self_hosted.client_loop import describe_spending
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.rounding import format_spent
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import WITHOUT_NOISE

_LONG_WAIT_SECONDS = 120
_REPORTED_PARTS = 5  # a script reports its first upload, and the end of each such part of the study


class StepLines:
    """Reports every step. A command answers only one round."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report

    @property
    def silent_seconds(self) -> float:
        """How long a wait may last before it is reported."""
        return 0

    def uploaded(self, round_label: str, url: str, client: Client, settings: FederationSettings) -> None:
        self._report(f"{round_label}: uploaded {url}{describe_spending(client, settings, after_update=True)}")

    def unmasked(self, round_label: str) -> None:
        self._report(f"{round_label}: answered the request to unmask the sum")


class RoundLines(StepLines):
    """Reports the study's privacy once, and then a few uploads and any long wait. A slow study reports each upload."""

    def __init__(self, report: Callable[[str], None], clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(report)
        self._clock = clock
        self._uploads = 0
        self._reported_at = -math.inf

    @property
    def silent_seconds(self) -> float:
        return _LONG_WAIT_SECONDS if self._uploads else 0

    def uploaded(self, round_label: str, url: str, client: Client, settings: FederationSettings) -> None:
        if not self._uploads:
            self._report(_state_privacy(client, settings))
        self._uploads += 1
        rounds_per_part = math.ceil(settings.total_rounds / _REPORTED_PARTS)
        now = self._clock()
        if self._uploads % rounds_per_part == 0 or now - self._reported_at >= _LONG_WAIT_SECONDS:
            self._reported_at = now
            self._report(f"{round_label}: uploaded by {client.settings.id}")

    def unmasked(self, round_label: str) -> None:
        pass


def _state_privacy(client: Client, settings: FederationSettings) -> str:
    budget = client.settings.budget
    guarantee = settings.guarantee
    if budget is None or guarantee is None:
        return WITHOUT_NOISE[settings.secure_aggregation is not None]
    snapshot = LedgerSnapshot(client.entries)
    chain = Ledger(client.state, client.settings.dataset, client.entries, snapshot).chain()
    caveats = describe_caveats(client.state, snapshot, chain, budget.delta)
    cost = f"all rounds together cost ε = {guarantee.epsilon:g} ({guarantee.in_words})"
    unmasked_epsilon = epsilon_if_masks_fail(settings)
    if unmasked_epsilon is not None:
        cost += f", or ε = {format_spent(unmasked_epsilon)} if secure aggregation fails"
    return "; ".join([cost, *caveats])
