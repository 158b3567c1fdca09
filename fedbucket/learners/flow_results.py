"""Whose rows a result is from: the flow of rows and the missing sites, as fields of summary.json."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fedbucket.learners.results.flow import AFTER_INCLUSION, can_occur, list_columns, name_reason
from fedbucket.learners.results.intervals import Estimate, around
from fedbucket.learners.results.rounding import format_percent
from fedbucket.learners.results.stored_tables import Cell, ResultTable
from fedbucket.protocol.absences import ABSENCES, Absences, purpose_of
from fedbucket.protocol.public import open_model
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import SumRound

_LABELS = {
    "malformed": "left out: malformed line",
    "excluded": "left out: inclusion criteria not met",
    "without_person": "left out: no person named",
    "without_outcome": "left out: outcome missing or not valid",
    "incomplete": "left out: input missing, unlisted or not valid",
    "unpredicted": "left out: no event at the site, or no follow-up up to the horizon",
    "undeclared": "left out: beyond the declared number",
    "held_out": "included, held out for evaluation",
    "used": "included, used",
}
_MOST_LEFT_OUT = 0.1  # share of a site's included rows, beyond which its results get a warning
_CLEARLY_LOST = 3.0  # standard deviations of noise
_NAMED = 10  # sites in a sentence; the table has all


def describe_flow(
    settings: FederationSettings,
    counts: Mapping[str, Estimate] | None,
    absences: Absences | None,
    is_local: bool = False,
    columns: Mapping[str, Sequence[str]] | None = None,
    sites: Mapping[str, Mapping[str, Estimate]] | None = None,
    rows_changed: bool = False,
) -> dict[str, Any]:
    """Return the field `row_flow`, and the same as `tables`.

    Args:
        counts: by fate, in the order in which they are shown; None if the study does not count them.
        absences: None if the reader's permissions do not show them.
        is_local: whether the counts come from the files themselves, and not from the study's sums.
        columns: those behind each reason. None takes what the settings tell.
        sites: each site's own `counts`, if the study releases them.
        rows_changed: whether the counts clearly differ between fitting rounds.
    """
    unit = "persons" if settings.protects_persons else "rows"
    warning = None
    if absences and absences.missed:
        warning = _describe_absences(absences)
    columns = columns or (list_columns(settings) if settings.table else {})
    losses = (_describe_loss(settings, site, own, columns) for site, own in (sites or {}).items())
    flow = {
        "unit": unit,
        "counts": None if counts is None else {fate: each.model_dump() for fate, each in counts.items()},
        "rounds": None if absences is None else absences.rounds,
        "missing_sites": None if absences is None else absences.missed,
        "warning": warning,
        "rows_changed": rows_changed or None,  # counts cannot show that the rows stayed the same
        "columns": columns,
        "site_warnings": [loss for loss in losses if loss],
        "empty_sites": [site for site, own in (sites or {}).items() if not own["used"].error and not own["used"].value],
    }
    is_noised = settings.guarantee is not None and counts is not None and not is_local
    notes = [
        *_list_notes(settings, counts is not None, is_noised),
        *_note_sites(absences, counts is not None, is_local),
    ]
    tables = [_tabulate_counts(settings, unit, counts, is_noised, notes, columns)]
    if absences is not None and warning:
        tables.append(_tabulate_absences(absences))
    return {"row_flow": flow, "tables": [table.model_dump(mode="json") for table in tables]}


def read_absences(store: Store, settings: FederationSettings, plan: Sequence[SumRound], round_: int) -> Absences | None:
    """Return the absences before global model `round_`: from its metadata, or else from the rounds' summaries."""
    from fedbucket.aggregator.next_model import read_summary  # a client's package has no aggregator
    from fedbucket.aggregator.public_view import can_read_rounds

    recorded = open_model(store, settings.name, round_).layout.metadata.get(ABSENCES)
    if recorded:
        return Absences.from_bytes(recorded.encode(), f"the model of {settings.name}")
    if not can_read_rounds(store, settings.name):
        return None
    absences = Absences()
    for earlier in range(round_):
        summary = read_summary(store, settings.name, earlier)
        if summary is None:
            return None
        absences = absences.after_round(purpose_of(plan, earlier), settings.roster, summary.averaged)
    return absences


def _tabulate_counts(
    settings: FederationSettings,
    unit: str,
    counts: Mapping[str, Estimate] | None,
    is_noised: bool,
    notes: list[str],
    columns: Mapping[str, Sequence[str]],
) -> ResultTable:
    rows: list[tuple[Cell, ...]] = []
    for fate, count in (counts or {}).items():
        if can_occur(settings, fate, count):
            label = name_reason(_LABELS[fate], columns.get(fate, ()))
            rows.append((label, *map(round, (count.value, *count.ends)[: 3 if is_noised else 1])))
    if counts is None:
        rows.append(("declared by the sites", sum(entry.examples for entry in settings.client)))
    return ResultTable(
        name="row-flow",
        title=f"Flow of {unit}",
        columns=(unit, "count", *(("95 % from", "to") if is_noised else ())),
        rows=tuple(rows),
        notes=tuple(notes),
    )


def _list_notes(settings: FederationSettings, is_counted: bool, is_noised: bool) -> Iterator[str]:
    if settings.table is not None and settings.table.include:
        yield f"Inclusion criteria: {describe_criteria(settings.table.include)}."
    if not is_counted:
        yield "This study released no counts of its rows. At each site, `fedbucket check` prints them."
    elif settings.protects_persons:
        yield "The counts are noised within ε. A person is left out only if all their rows are."
    elif is_noised:
        yield "The counts are noised within ε."
    elif settings.guarantee is not None:
        yield "Counted in the files without noise, which only a local run can do. The counts are not covered by ε."
    if is_noised and settings.table is not None and settings.table.encoder is not None:
        yield "No line counts a held-out input that is empty or unreadable. At each site, `fedbucket check` does."


def _note_sites(absences: Absences | None, is_counted: bool, is_local: bool) -> Iterator[str]:
    if absences is None:
        yield "Which sites are missing from a round is known only to the parent."
    elif not absences.missed and absences.rounds:
        yield "Every site is in every completed round."
    elif is_counted and not is_local:
        yield "The counts are those of the sites in the last fitting round."


def _describe_loss(
    settings: FederationSettings, site: str, counts: Mapping[str, Estimate], columns: Mapping[str, Sequence[str]]
) -> str | None:
    """Return a warning if a site has left out many of its included rows, beyond what noise explains."""
    lost = {fate: each for fate, each in counts.items() if fate in AFTER_INCLUSION and can_occur(settings, fate, each)}
    lost = {fate: each for fate, each in lost.items() if each.value > _CLEARLY_LOST * each.error}
    total = around(sum(each.value for each in lost.values()), math.hypot(*(each.error for each in lost.values())))
    included = total.value + counts["used"].value
    if total.ends[0] <= max(_MOST_LEFT_OUT * included, 0.5):
        return None
    fate = max(lost, key=lambda each: lost[each].value)
    share = f"{'about ' if total.error else ''}{format_percent(total.value / included)}"
    unit = "persons" if settings.protects_persons else "rows"
    reason = name_reason(_LABELS[fate].removeprefix("left out: "), columns.get(fate, ()))
    if fate == "unpredicted":
        remedy = ""
    else:
        remedy = " A wrong unit or coding there can distort its figures and the total."
    return f"{site} left out {share} of its included {unit}. The main reason: {reason}.{remedy}"


def _describe_absences(absences: Absences) -> str:
    fits = absences.rounds.get("fitting", 0)
    parts = [
        f"{site} is missing from {missed['fitting']} of {fits} fitting rounds"
        if "fitting" in missed
        else f"{site} is missing from a round before or after the fit"
        for site, missed in absences.missed.items()
    ]
    more = ""
    if len(parts) > _NAMED:
        more = f"; and {len(parts) - _NAMED} more sites"
    return f"The result is not from all rows in every round: {'; '.join(parts[:_NAMED])}{more}."


def _tabulate_absences(absences: Absences) -> ResultTable:
    fits = absences.rounds.get("fitting", 0)
    others = absences.rounds.get("other", 0)
    return ResultTable(
        name="missing-sites",
        title="Missing sites",
        columns=("site", "fitting rounds missed", "of", "other rounds missed", "of"),
        rows=tuple(
            (site, missed.get("fitting", 0), fits, missed.get("other", 0), others)
            for site, missed in absences.missed.items()
        ),
    )
