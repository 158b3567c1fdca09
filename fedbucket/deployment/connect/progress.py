"""The lines that a connection prints: every step for a command, and one line per round for a script."""

from collections.abc import Callable

from fedbucket.client.context import Client
from fedbucket.client.ledger.caveats import describe_caveats
from fedbucket.client.ledger.entries import LedgerSnapshot
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.self_hosted.client_loop import describe_spending
from fedbucket.protocol.privacy.promise import format_promised_epsilon
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import WITHOUT_NOISE

_LONG_WAIT_SECONDS = 120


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
    """Reports the study's privacy once, and then only each upload and any long wait."""

    _has_uploaded = False

    @property
    def silent_seconds(self) -> float:
        return _LONG_WAIT_SECONDS if self._has_uploaded else 0

    def uploaded(self, round_label: str, url: str, client: Client, settings: FederationSettings) -> None:
        if not self._has_uploaded:
            self._report(_state_privacy(client, settings))
        self._has_uploaded = True
        self._report(f"{round_label}: uploaded by {client.settings.id}")

    def unmasked(self, round_label: str) -> None:
        pass


def _state_privacy(client: Client, settings: FederationSettings) -> str:
    budget = client.settings.budget
    if budget is None or not settings.uses_dp:
        return WITHOUT_NOISE[settings.secure_aggregation is not None]
    snapshot = LedgerSnapshot(client.entries)
    chain = Ledger(client.state, client.settings.dataset, client.entries, snapshot).chain()
    caveats = describe_caveats(client.state, snapshot, chain, budget.delta)
    return "; ".join([f"all rounds together cost {format_promised_epsilon(settings)}", *caveats])
