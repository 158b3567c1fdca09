"""Summarise a run's rounds for the report: which sites took part, and the time and bytes that the rounds took."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import median

from fedbucket.reports.content.facts import ReportedRound, RunFacts
from fedbucket.wording import all_of, count, duration, join_first_few, ranges, series, size


def describe_participation(run: RunFacts) -> str:
    """Return a sentence on how many rounds averaged every site's update, and on what the other rounds lacked."""
    if run.kept_rounds < len(run.rounds):
        completed = replace(run, rounds=run.rounds[:-1], finished=None)
        discarded = f"The open round ({len(run.rounds)}) was discarded, and is not counted."
        return f"{describe_participation(completed)} {discarded}" if completed.rounds else discarded
    num_clients = len(run.clients)
    cohort_sizes = [len(round_.cohort) for round_ in run.rounds if round_.cohort]
    complete_rounds = cohort_sizes.count(num_clients)
    subject = "Every round"
    if complete_rounds < len(run.rounds):
        subject = f"{complete_rounds or 'None'} of {count(len(run.rounds), 'round')}"
    updates = "updates" if num_clients > 1 else "update"
    text = f"{subject} averaged the {updates} of {all_of(num_clients, 'site')}"

    gaps = _list_gaps(run)
    if gaps:
        text += f"; {series(gaps)}"
    averaged = {client for round_ in run.rounds for client in round_.cohort}
    never_averaged = [client for client in run.clients if client not in averaged]
    if never_averaged:
        text += f". Never averaged: {join_first_few(never_averaged)}"
    return f"{text}."


def _list_gaps(run: RunFacts) -> list[str]:
    """Return a phrase for each way in which rounds or updates were lost, such as "2 absences"."""
    gaps = []
    if run.void_rounds:
        numbers = [number + 1 for number in run.void_rounds]
        gaps.append(f"{count(len(numbers), 'void round')} ({ranges(numbers)})")
    gaps += [count(occurrences, incident) for occurrences, incident in count_incidents(run.rounds) if occurrences]
    left_out = sum(len(round_.left_out) for round_ in run.rounds)  # valid updates that were not averaged
    if left_out:
        gaps.append(count(left_out, "update left out", "updates left out"))
    return gaps


def is_incomplete(run: RunFacts) -> bool:
    """Return whether any round was void, or lacks the update of a client that was asked to take part."""
    sampled_per_round = run.stated_privacy.sample  # None if every client takes part
    expected_updates = sampled_per_round or len(run.clients)
    has_void_round = any(round_.void for round_ in run.rounds)
    update_counts = (len(round_.cohort) for round_ in run.rounds)
    return has_void_round or any(updates < expected_updates for updates in update_counts)


def count_incidents(rounds: Sequence[ReportedRound]) -> list[tuple[int, str]]:
    """Return (occurrences, reason) for each reason why an update can be missing."""
    return [
        (sum(len(round_.absent) for round_ in rounds), "absence"),
        (sum(len(round_.withdrawn) for round_ in rounds), "skipped round"),
        (sum(len(round_.rejected) for round_ in rounds), "rejection"),
    ]


def list_run_costs(run: RunFacts) -> list[tuple[str, str]]:
    """Return the run's time and transfer, as (name, value)."""
    round_seconds = [round_.seconds for round_ in run.rounds if round_.seconds is not None]
    round_bytes = []
    bytes_per_client = []
    for round_ in run.rounds:
        if not round_.bytes:
            continue
        transferred = sum(round_.bytes.values())  # the downloads and the uploads of all clients
        round_bytes.append(transferred)
        uploads = len(round_.cohort) + len(round_.left_out) + len(round_.rejected)
        if uploads:
            bytes_per_client.append(transferred / uploads)

    rows = [("total", duration(run.seconds))]
    if round_seconds:
        rows.append(("median round", duration(median(round_seconds))))
    if round_bytes:
        rows.append(("transferred", size(sum(round_bytes))))
    if bytes_per_client:
        rows.append(("per site and round", size(median(bytes_per_client))))
    return rows
