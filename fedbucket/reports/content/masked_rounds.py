"""The report's table of secure aggregation: in each round, whose updates were summed, who unmasked the sum, and faults.

Each site *deals* shares of its secrets to the other sites. After a round closes, the sites send these shares to the
coordinator, which uses them to remove the masks from the sum. `UnmaskingFacts.counted` lists the sites whose shares
were used.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from fedbucket.protocol.endings import VOID_REASONS
from fedbucket.reports.content.facts import RunFacts, UnmaskingFacts
from fedbucket.wording import all_of, duration, join_first_few


@dataclass(frozen=True)
class MaskedRound:
    """One formatted row of the table.

    Attributes:
        masked: the clients whose masked updates were summed.
        unmasked: the clients whose shares removed the masks.
        after: the time from the round's closing until the last share arrived.
    """

    number: int
    void: bool
    masked: str
    unmasked: str
    after: str
    faults: str


def masked_rounds(run: RunFacts) -> list[MaskedRound]:
    """Return one row per masked round. Clients are named unless all took part."""
    rows = []
    for round_ in run.rounds:
        unmasking = round_.unmasking
        if unmasking is None:
            continue
        row = MaskedRound(
            number=round_.number,
            void=round_.void,
            masked=_name_clients(round_.cohort, run.clients),
            unmasked=_name_clients(unmasking.counted, run.clients),
            after=duration(_seconds_to_unmask(unmasking)),
            faults="; ".join(_list_faults(unmasking)),
        )
        rows.append(row)
    return rows


def figures(run: RunFacts) -> list[tuple[str, str]]:
    """Return the table's summary as (label, value): medians over completed rounds, and the number of faulty rounds."""
    update_counts = []
    unmasker_counts = []
    unmasking_seconds = []
    faulty_rounds = 0
    for round_ in run.rounds:
        if round_.unmasking is None:
            continue
        if _list_faults(round_.unmasking):
            faulty_rounds += 1
        if round_.void:
            continue
        update_counts.append(len(round_.cohort))
        unmasker_counts.append(len(round_.unmasking.counted))
        seconds = _seconds_to_unmask(round_.unmasking)
        if seconds is not None:
            unmasking_seconds.append(seconds)

    rows = []
    if update_counts:
        rows.append(("updates masked", f"{median(update_counts):g} of {len(run.clients)}"))
        rows.append(("sites that unmasked the sum", f"{median(unmasker_counts):g} of {len(run.clients)}"))
    if unmasking_seconds:
        rows.append(("time to unmask", duration(median(unmasking_seconds))))
    rows.append(("rounds with a fault", str(faulty_rounds or "none")))
    return rows


def _seconds_to_unmask(unmasking: UnmaskingFacts) -> float | None:
    """Return the seconds from the round's closing until the last used share arrived; None if no time was recorded."""
    seconds = [unmasking.seconds[client] for client in unmasking.counted if client in unmasking.seconds]
    return max(seconds, default=None)


def _name_clients(clients: Sequence[str], roster: Sequence[str]) -> str:
    missing = [client for client in roster if client not in clients]
    if not clients:
        return "nobody"
    if not missing:
        return all_of(len(roster), "site")
    if len(missing) < len(clients):
        return f"all but {join_first_few(missing)}"
    return join_first_few(clients)


def _list_faults(unmasking: UnmaskingFacts) -> list[str]:
    faults = []
    if unmasking.void_because:
        reason = VOID_REASONS.get(unmasking.void_because, unmasking.void_because)
        faults.append(f"void: {reason}")
    faults += [f"{' and '.join(pair)} dispute a share" for pair in unmasking.disputes]
    faults += [f"{client} dealt inconsistent shares" for client in unmasking.faulty]
    faults += [f"{client} sent secret shares that differ from those it received" for client in unmasking.refused]
    return faults
