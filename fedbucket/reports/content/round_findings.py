"""What happened in the rounds, in a sentence or a number."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from fedbucket.reports.content.facts import ReportedRound, Run
from fedbucket.wording import all_of, count, duration, ranges, series, size, some


def rounds_reading(run: Run) -> str:
    """Return how many rounds had every client, and what was missing from the others."""
    rounds = run.rounds
    everybody = len(run.clients)
    full = sum(1 for each in rounds if everybody and len(each.cohort) == everybody)
    void = run.void_rounds
    if void:
        parts = [f"{count(len(void), 'void round')} ({ranges(void)})"]
    else:
        parts = []
    parts += [count(amount, word) for amount, word in incidents(rounds) if amount]
    left_out = sum(len(each.left_out) for each in rounds)
    if left_out:
        parts.append(count(left_out, "update left out", "updates left out"))
    if full < len(rounds):
        which = f"{full or 'None'} of {count(len(rounds), 'round')}"
    else:
        which = "Every round"
    begin = f"{which} averaged the update{'s' if everybody > 1 else ''} of {all_of(everybody, 'client')}"
    averaged = {client for each in rounds for client in each.cohort}
    never = [client for client in run.clients if client not in averaged]
    told = begin + (f"; {series(parts)}." if parts else ".")
    if never:
        return f"{told} Never averaged: {some(never)}."
    return told


def is_incomplete(run: Run) -> bool:
    """Return whether any round was void, or lacks the update of a client that it asked."""
    sampled = run.privacy.get("sample") or len(run.clients)
    return any(each.void or len(each.cohort) < sampled for each in run.rounds)


def incidents(rounds: Sequence[ReportedRound]) -> list[tuple[int, str]]:
    """Return how often an update was missing, by reason."""
    return [
        (sum(len(each.absent) for each in rounds), "absence"),
        (sum(len(each.withdrawn) for each in rounds), "skipped round"),
        (sum(len(each.rejected) for each in rounds), "rejection"),
    ]


def costs(run: Run) -> list[tuple[str, str]]:
    """Return the run's time and transfer, as (name, value)."""
    timed = [each.seconds for each in run.rounds if each.seconds is not None]
    totals = [sum(each.bytes.values()) for each in run.rounds if each.bytes]
    answers = [(each, len(each.cohort) + len(each.left_out) + len(each.rejected)) for each in run.rounds if each.bytes]
    shares = [sum(each.bytes.values()) / amount for each, amount in answers if amount]
    return [
        ("total", duration(run.seconds)),
        *([("median round", duration(median(timed)))] if timed else []),
        *([("transferred", size(sum(totals)))] if totals else []),
        *([("per client and round", size(median(shares)))] if shares else []),
    ]
