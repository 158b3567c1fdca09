"""The privacy details of the report: what the guarantee means, what is spent, and what ε does not cover."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from fedbucket.learners.results.lenient import mapping, names, number
from fedbucket.learners.results.privacy import WEAK_EPSILON
from fedbucket.protocol.privacy.guarantee import if_masks_fail
from fedbucket.protocol.privacy.statement import ALWAYS_OUTSIDE, SCRATCH_LEDGERS
from fedbucket.protocol.settings import TITLES
from fedbucket.reports.content.facts import Run
from fedbucket.reports.content.round_findings import incidents
from fedbucket.wording import all_of, count, grouped, series, short, some

UNITS = {"example": "one example", "person": "one person", "client": "one client"}
CHANGES = {
    ("example", "add-or-remove"): "Adding or removing one example (say, one patient's row) of one client",
    ("example", "replace-one"): "Replacing one example (say, one patient's row) of one client by another",
    ("person", "add-or-remove"): "Adding or removing all rows of one person at one client",
    ("person", "replace-one"): "Replacing all rows of one person at one client by those of another",
}
_NOTHING_LEFT = "0.000"


@dataclass(frozen=True)
class SpentBudget:
    """One client's ledger, in the unit and adjacency of the run's guarantee.

    Attributes:
        if_masks_fail: the ε if secure aggregation fails; None unless clients share their noise.
    """

    client: str
    spent: str
    left: str
    budget: str
    delta: str
    used: int  # percent of the budget
    if_masks_fail: float | None = None


@dataclass(frozen=True)
class PrivacySection:
    """The details of a run with a guarantee.

    Attributes:
        meaning: the guarantee in plain words.
        spending: one sentence on all ledgers.
        outside: what ε does not cover, as (subject, explanation).
    """

    mechanism: str
    meaning: str
    noise: str
    unit: str
    spending: str
    ledgers: list[SpentBudget]
    outside: list[tuple[str, str]]


def describe_privacy(run: Run) -> PrivacySection | None:
    """Return the section; None for a run without differential privacy."""
    if not run.private:
        return None
    mechanism = str(run.privacy["mechanism"])
    clip_norm = number(run.privacy.get("clip_norm"))
    is_complete = bool(_format_epsilon(number(run.privacy.get("epsilon")), run.privacy))
    ledgers = _list_ledgers(run)
    return PrivacySection(
        mechanism=TITLES.get(mechanism, mechanism) + ("" if clip_norm is None else f", clip norm {short(clip_norm)}"),
        meaning=_explain_guarantee(run.privacy) if is_complete else "",
        noise=str(run.privacy.get("noise") or ""),
        unit=_unit(run.privacy),
        spending=" ".join([_describe_spending(run, ledgers), *_list_caveats(run)]),
        ledgers=_merge_identical(ledgers),
        outside=_list_outside(run),
    )


def _unit(privacy: Mapping[str, Any]) -> str:
    unit = privacy.get("unit")
    adjacency = privacy.get("adjacency")
    named = UNITS.get(str(unit), str(unit)) if unit else ""
    if named and adjacency:
        return f"{named}, {adjacency}"
    return named


def _format_epsilon(
    value: float | None, privacy: Mapping[str, Any], delta: float | None = None, unmasked: float | None = None
) -> str:
    """Return an ε with its unit, adjacency and δ; empty if one of these is missing.

    Args:
        unmasked: the ε if secure aggregation fails.
    """
    unit = _unit(privacy)
    delta = number(privacy.get("delta")) if delta is None else delta
    if value is None or delta is None or not unit:
        return ""
    words = f"unit: {unit}; δ = {short(delta)}"
    return f"ε = {short(value)} ({words}){if_masks_fail(unmasked, words)}"


def _explain_guarantee(privacy: Mapping[str, Any]) -> str:
    value = number(privacy.get("epsilon"))
    delta = number(privacy.get("delta"))
    unit = str(privacy.get("unit"))
    who = CHANGES.get((unit, str(privacy.get("adjacency"))))
    who = who or f"Changing {'the whole data set' if unit == 'client' else 'one example'} of one client"
    if value is not None and value <= WEAK_EPSILON:
        factor = _round_up(math.exp(value))
    else:
        factor = "exp(ε)"
    chance = f", plus 1 in {grouped(round(1 / delta))}" if delta else ""
    drawn = " Which clients a round asks is public, so that the draw hides nobody: ε is that of all rounds."
    meant = f"{who} changes the chance of whatever is seen in its updates by a factor of at most {factor}{chance}."
    return f"{meant}{drawn if privacy.get('sample') else ''}"


def _round_up(factor: float) -> str:
    """Return a bound rounded up: to three digits below 10, and else to a whole number."""
    if factor < 10:
        return f"{math.ceil(100 * factor) / 100:.2f}"
    return grouped(math.ceil(factor))


def _list_ledgers(run: Run) -> list[SpentBudget]:
    """Return each ledger whose unit and δ are known. The spent ε is rounded up, and the remainder down."""
    ledgers = []
    for client, entry in mapping(run.privacy.get("by_client")).items():
        spent = number(mapping(entry).get("epsilon_spent"))
        delta = number(mapping(entry).get("delta"))
        delta = number(run.privacy.get("delta")) if delta is None else delta
        if spent is None or delta is None or not _unit(run.privacy):
            continue
        ledger = _format_ledger(str(client), spent, number(mapping(entry).get("epsilon_budget")), delta)
        unmasked = number(mapping(entry).get("epsilon_spent_if_masks_fail"))
        ledgers.append(replace(ledger, if_masks_fail=unmasked))
    return sorted(ledgers, key=lambda ledger: ledger.client)


def _format_ledger(client: str, spent: float, budget: float | None, delta: float) -> SpentBudget:
    shown = math.ceil(1000 * spent - 1e-6) / 1000
    return SpentBudget(
        client=client,
        spent=f"{shown:.3f}",
        left="not limited" if budget is None else f"{max(0.0, budget - shown):.3f}",
        budget="none" if budget is None else f"{budget:.3f}",
        delta=short(delta),
        used=round(100 * min(1.0, spent / budget)) if budget else 0,
    )


def _describe_spending(run: Run, ledgers: list[SpentBudget]) -> str:
    """Return one sentence on all ledgers."""
    if not ledgers:
        if run.bucket_only:
            return "What each client has spent is in its own ledger."
        return "No ledger was recorded."
    order = sorted(ledgers, key=lambda ledger: float(ledger.spent))
    low, high = (
        _format_epsilon(float(each.spent), run.privacy, float(each.delta), each.if_masks_fail)
        for each in (order[0], order[-1])
    )
    whole = [ledger.client for ledger in ledgers if ledger.left == _NOTHING_LEFT]
    if low != high:
        rest = ""
        if whole:
            rest = f" {some(whole)} {'has' if len(whole) == 1 else 'have'} nothing left."
        return f"Clients have spent from {low} to {high}.{rest}"
    who = "The client" if len(ledgers) == 1 else "Each client"
    if len(whole) == len(ledgers):
        return f"{who} has spent its whole budget: {low}."
    left = {ledger.left for ledger in ledgers}
    rest = ""
    if len(left) == 1 and "not limited" not in left:
        rest = f"; {left.pop()} of its budget is left"
    return f"{who} has spent {low}{rest}."


def _list_caveats(run: Run) -> list[str]:
    """Return what the ledgers' totals leave out, with the clients that it concerns."""
    clients: dict[str, list[str]] = {}
    for client, ledger in mapping(run.privacy.get("by_client")).items():
        for caveat in names(mapping(ledger).get("caveats")):
            clients.setdefault(caveat, []).append(client)
    return [f"At {some(named)}, {caveat}." for caveat, named in clients.items()]


def _list_outside(run: Run) -> list[tuple[str, str]]:
    """Return what the guarantee does not cover, with what happened in this run."""
    (absences, _), (skips, _), (rejections, _) = incidents(run.rounds)
    codes = sorted({reason for each in run.rounds for reason in each.rejected.values()})
    gone = [count(amount, word) for amount, word in ((absences, "absence"), (skips, "skipped round")) if amount]
    if rejections:
        refused = f"{count(rejections, 'rejection')} ({some(codes)})"
    else:
        refused = "none in this run"
    happened = {
        "Metrics shared openly": _describe_shared_metrics(run),
        "Timing": "when each client answered",
        "Drop-outs and withdrawals": f"{series(gone)} in this run" if gone else "none in this run",
        "Rejections and their reasons": refused,
    }
    listed = [(subject, happened.get(subject, str(how))) for subject, how in _stated_outside(run).items()]
    if run.privacy.get("ledgers") == "scratch":
        listed.append(("Other runs on the same data", SCRATCH_LEDGERS))
    secure = mapping(run.privacy.get("secure_aggregation"))
    if secure:
        wrong = count(int(number(secure.get("colluding")) or 0), "client")
        shares_noise = number(run.privacy.get("epsilon_if_masks_fail")) is not None
        if shares_noise:
            effect = "leaves only the larger ε"
        else:
            effect = "can reveal single updates, at the same ε"
        listed.append((f"More than {wrong} colluding, lying or wrong", effect))
    exact = ("Exact figures on test and held-out rows", "computed from the data itself, without noise")
    is_exact = run.by_client or run.tested
    return [*listed, exact] if is_exact else listed


def _stated_outside(run: Run) -> Mapping[str, Any]:
    """Return the exceptions in the run's privacy statement. A summary without one gets those of every federation."""
    return mapping(run.privacy.get("outside")) or {"Metrics shared openly": ""} | dict(ALWAYS_OUTSIDE)


def _describe_shared_metrics(run: Run) -> str:
    clients = {client for each in run.rounds for client, shared in each.shared_metrics.items() if shared}
    metrics = sorted({str(name) for each in run.rounds for shared in each.shared_metrics.values() for name in shared})
    rounds = sum(1 for each in run.rounds if any(each.shared_metrics.values()))
    if not metrics:
        return "none in this run"
    return f"{some(metrics)}, by {count(len(clients), 'client')} in {count(rounds, 'round')}"


def _merge_identical(ledgers: list[SpentBudget]) -> list[SpentBudget]:
    """Return one row for each group of ledgers with the same figures, named after its clients."""
    groups: dict[SpentBudget, list[str]] = {}
    for ledger in ledgers:
        groups.setdefault(replace(ledger, client=""), []).append(ledger.client)
    if len(groups) == 1 and len(ledgers) > 1:
        return [replace(ledgers[0], client=all_of(len(ledgers), "client"))]
    return [replace(figures, client=series(clients)) for figures, clients in groups.items()]
