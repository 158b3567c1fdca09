"""The report's table of secure aggregation: masked updates, unmasking clients and faults, by round."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from fedbucket.protocol.endings import VOID_REASONS
from fedbucket.reports.content.facts import Run, Unmasking
from fedbucket.wording import all_of, duration, some


@dataclass(frozen=True)
class MaskedRound:
    """One formatted row of the table.

    Attributes:
        masked: the clients whose masked updates were summed.
        unmasked: the clients whose shares removed the masks.
        after: the time from the frozen cohort to the last share.
    """

    number: int
    void: bool
    masked: str
    unmasked: str
    after: str
    faults: str


def masked_rounds(run: Run) -> list[MaskedRound]:
    """Return one row per masked round. Clients are named unless all took part."""
    return [
        MaskedRound(
            number=each.number,
            void=each.void,
            masked=_name_clients(each.cohort, run.clients),
            unmasked=_name_clients(unmasking.counted, run.clients),
            after=duration(_time_last_share(unmasking)),
            faults="; ".join(_list_faults(unmasking)),
        )
        for each in run.rounds
        if (unmasking := each.unmasking) is not None
    ]


def figures(run: Run) -> list[tuple[str, str]]:
    """Return the medians over completed rounds, as pairs of label and value."""
    completed = [(each, each.unmasking) for each in run.rounds if each.unmasking and not each.void]
    times = [last for _, unmasking in completed if (last := _time_last_share(unmasking)) is not None]
    faulty = sum(bool(_list_faults(each.unmasking)) for each in run.rounds if each.unmasking)
    rows = []
    if completed:
        rows.append(("updates masked", _format_median([each.cohort for each, _ in completed], run)))
        rows.append(
            ("clients that unmasked the sum", _format_median([unmasking.counted for _, unmasking in completed], run))
        )
    if times:
        rows.append(("time to unmask", duration(median(times))))
    return [*rows, ("rounds with a fault", str(faulty or "none"))]


def _format_median(clients: Sequence[Sequence[str]], run: Run) -> str:
    return f"{median(map(len, clients)):g} of {len(run.clients)}"


def _time_last_share(unmasking: Unmasking) -> float | None:
    return max((unmasking.seconds[client] for client in unmasking.counted if client in unmasking.seconds), default=None)


def _name_clients(clients: Sequence[str], roster: Sequence[str]) -> str:
    missing = [client for client in roster if client not in clients]
    if not clients:
        return "nobody"
    if not missing:
        return all_of(len(roster), "client")
    if len(missing) < len(clients):
        return f"all but {some(missing)}"
    return some(clients)


def _list_faults(unmasking: Unmasking) -> list[str]:
    if unmasking.void_because:
        faults = [f"void: {VOID_REASONS.get(unmasking.void_because, unmasking.void_because)}"]
    else:
        faults = []
    faults += [f"{' and '.join(pair)} dispute a share" for pair in unmasking.disputes]
    faults += [f"{client} dealt inconsistent shares" for client in unmasking.faulty]
    return [*faults, *(f"{client} gave shares that it was not dealt" for client in unmasking.refused)]
