"""Report how many rows a study used or left out (its *row flow*), and which sites missed rounds, in summary.json.

A row's *fate* is whether it was used or held out, or else the reason for which it was left out. Each count is an
`Estimate`, whose `error` is the standard deviation of its privacy noise, and 0 if the count is exact.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fedbucket.learners.results.flow import AFTER_INCLUSION, can_occur, list_columns, name_reason, warn_of_left_out_rows
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.outsiders import count_declared_rows
from fedbucket.learners.results.partial import describe_missing, describe_sites, qualify_stored
from fedbucket.learners.results.rounding import format_percent
from fedbucket.learners.results.stored_tables import Cell, ResultTable
from fedbucket.protocol.absences import Absences, MissingSites, parse_absences, purpose_of
from fedbucket.protocol.outsiders import list_counted
from fedbucket.protocol.public import open_model
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.private_score import count_training_rounds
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
# A site gets a warning if it leaves out more than this share of its included rows.
_MAX_LEFT_OUT_SHARE = 0.1
_MIN_LEFT_OUT_ROWS = 0.5  # a smaller count rounds to no rows
_SIGNIFICANT_SDS = 3.0  # standard deviations of noise
_MAX_NAMED_SITES = 10  # the most sites that a warning names; the table lists every site


def describe_flow(
    settings: FederationSettings,
    counts: Mapping[str, Estimate] | None,
    absences: Absences | None,
    is_local: bool = False,
    columns: Mapping[str, Sequence[str]] | None = None,
    sites: Mapping[str, Mapping[str, Estimate]] | None = None,
    rows_changed: bool = False,
    missing: MissingSites | None = None,
    outsiders: tuple[str, ...] = (),
) -> dict[str, Any]:
    """Return the fields `row_flow` and `tables` of summary.json. The tables present the same counts for display.

    Args:
        counts: the number of rows with each fate, in display order; None if the study does not count them.
        absences: the rounds that each site missed; None if the reader lacks the permission to see them.
        is_local: whether the counts come from the files themselves, and not from the study's sums.
        columns: for each reason to leave out a row, the columns that can cause it. None derives them from the settings.
        sites: each site's own `counts`, if the study releases them.
        rows_changed: whether the counts clearly differ between fitting rounds.
        missing: the sites whose rows are in neither the counts nor the result.
        outsiders: the members that the study started without. They are not among the `absences`.
    """
    roster = Names(settings, outsiders).sites
    unit = "persons" if settings.protects_persons else "rows"
    warning = None
    if absences and _has_unplanned_absences(settings, absences, len(roster)):
        warning = f"The result is not from all rows in every round: {name_absentees(settings, absences)}."
    if not columns:
        columns = list_columns(settings) if settings.table else {}

    site_warnings, empty_sites = _check_sites(settings, sites or {}, columns)

    stored_counts = None
    if counts is not None:
        stored_counts = {fate: count.model_dump() for fate, count in counts.items()}
    flow = {
        "unit": unit,
        "counts": stored_counts,
        "rounds": None if absences is None else absences.rounds,
        "missing_sites": None if absences is None else absences.missed,
        "warning": warning,
        # Never False, because equal counts do not prove that the rows stayed the same.
        "rows_changed": rows_changed or None,
        "columns": columns,
        "site_warnings": site_warnings,
        "empty_sites": empty_sites,
    }
    if missing is not None:
        flow["missing"] = missing.model_dump(mode="json")

    is_counted = counts is not None
    is_noised = settings.uses_dp and is_counted and not is_local
    notes = [*_list_notes(settings, is_counted, is_noised), *_list_site_notes(absences, outsiders)]
    if missing is not None and is_counted:
        notes.append(f"The rows were counted {describe_sites(missing, roster)}.")
    tables = [_tabulate_counts(settings, unit, counts, is_noised, notes, columns, outsiders)]
    if absences is not None and absences.missed:
        tables.append(_tabulate_absences(absences))
    missing_from_counts = missing if is_counted else None
    stored = [qualify_stored(table.model_dump(mode="json"), missing_from_counts, roster) for table in tables]
    return {"row_flow": flow, "tables": stored}


def withhold_flow(
    settings: FederationSettings, fields: Mapping[str, Any], missing: MissingSites, outsiders: tuple[str, ...] = ()
) -> dict[str, Any]:
    """Return the `fields` of `describe_flow` without their counts, which lack sites that the result includes.

    A warning that a large share of the rows was left out stays.
    """
    flow = fields["row_flow"]
    left_out = [str(notice) for notice in warn_of_left_out_rows(settings, fields)]
    reason = f"The counts of {flow['unit']} are withheld, because they were made {describe_missing(missing)}."
    notes = [*_describe_criteria(settings), reason]
    declared = _tabulate_counts(
        settings, flow["unit"], counts=None, is_noised=False, notes=notes, columns={}, outsiders=outsiders
    )
    _counted, *other_tables = fields["tables"]
    changes = {
        "counts": None,
        "warning": flow["warning"] and f"{flow['warning']} {reason}",  # the sampling of sites gives no warning
        "site_warnings": [*flow["site_warnings"], *left_out],
    }
    return {"row_flow": flow | changes, "tables": [declared.model_dump(mode="json"), *other_tables]}


def read_absences(store: Store, settings: FederationSettings, plan: Sequence[SumRound], round_: int) -> Absences | None:
    """Return the rounds that each site missed before global model `round_`.

    The absences are read from the model's metadata, or else from the rounds' summaries. None is returned if a needed
    summary is missing, or if the caller may not read the summaries.
    """
    recorded = parse_absences(open_model(store, settings.name, round_).layout.metadata, f"the model of {settings.name}")
    if recorded is not None:
        return recorded
    return count_absences(store, settings, plan, range(round_))


def count_absences(
    store: Store, settings: FederationSettings, plan: Sequence[SumRound], rounds: range
) -> Absences | None:
    """Return which of `rounds` each site missed; None if their summaries are missing, or may not be read."""
    from fedbucket.aggregator.diagnostics.public_view import can_read_rounds
    from fedbucket.aggregator.next_model import read_summary  # a client's package has no aggregator

    if not can_read_rounds(store, settings.name):
        return None
    counted = list_counted(store, settings, rounds.stop)
    absences = Absences()
    for earlier in rounds:
        summary = read_summary(store, settings.name, earlier)
        if summary is None:
            return None
        # Among all rounds of a network, those that only score it do not determine its weights.
        is_scoring = not plan and rounds.start < count_training_rounds(settings) <= earlier
        purpose = "other" if is_scoring else purpose_of(plan, earlier)
        absences = absences.after_round(purpose, counted, summary.averaged)
    return absences


def _tabulate_counts(
    settings: FederationSettings,
    unit: str,
    counts: Mapping[str, Estimate] | None,
    is_noised: bool,
    notes: list[str],
    columns: Mapping[str, Sequence[str]],
    outsiders: tuple[str, ...],
) -> ResultTable:
    """Return a table with the count of each possible fate, or with the declared rows if nothing was counted."""
    rows: list[tuple[Cell, ...]] = []
    for fate, count in (counts or {}).items():
        # Skip a fate whose count would be only noise, such as "excluded" in a study without inclusion criteria.
        if not can_occur(settings, fate, count):
            continue
        label = name_reason(_LABELS[fate], columns.get(fate, ()))
        if is_noised:
            low, high = count.ends
            rows.append((label, round(count.value), round(low), round(high)))
        else:
            rows.append((label, round(count.value)))
    if counts is None:
        rows.append(("declared by the sites", count_declared_rows(settings, outsiders)))

    headers = [unit, "count"]
    if is_noised:
        headers += ["95 % from", "to"]
    return ResultTable(
        name="row-flow",
        title=f"Flow of {unit}",
        columns=tuple(headers),
        rows=tuple(rows),
        notes=tuple(notes),
    )


def _describe_criteria(settings: FederationSettings) -> Iterator[str]:
    if settings.table is not None and settings.table.include:
        yield f"Inclusion criteria: {describe_criteria(settings.table.include, settings.table.columns)}."


def _list_notes(settings: FederationSettings, is_counted: bool, is_noised: bool) -> Iterator[str]:
    yield from _describe_criteria(settings)
    if not is_counted:
        yield "This study released no counts of its rows."
        if settings.uses_dp and not settings.uses_sums:
            yield "The declared number is an upper bound, and can be well above the true one."
    elif settings.protects_persons:
        yield "The counts are noised within ε. A person is left out only if all their rows are."
    elif is_noised:
        yield "The counts are noised within ε."
    elif settings.uses_dp:  # a local run of a study with differential privacy
        yield "Counted in the files without noise, which only a local run can do. The counts are not covered by ε."
    if is_noised and settings.table is not None and settings.table.encoder is not None:
        yield "Empty or unreadable held-out inputs are not counted here."


def _list_site_notes(absences: Absences | None, outsiders: tuple[str, ...]) -> Iterator[str]:
    if absences is None:
        yield "Which sites are missing from a round is known only to the coordinator."
    elif not absences.missed and absences.rounds:
        yield f"Every site {'that took part ' if outsiders else ''}is in every completed round."


def _check_sites(
    settings: FederationSettings, sites: Mapping[str, Mapping[str, Estimate]], columns: Mapping[str, Sequence[str]]
) -> tuple[list[str], list[str]]:
    """Return the warnings about sites that left out many rows, and the names of the sites that used no row."""
    site_warnings = []
    empty_sites = []
    for site, site_counts in sites.items():
        site_warning = _warn_of_left_out_rows(settings, site, site_counts, columns)
        if site_warning:
            site_warnings.append(site_warning)
        used_rows = site_counts["used"]
        if used_rows.value == 0 and used_rows.error == 0:  # a noised count of 0 would prove nothing
            empty_sites.append(site)
    return site_warnings, empty_sites


def _warn_of_left_out_rows(
    settings: FederationSettings, site: str, counts: Mapping[str, Estimate], columns: Mapping[str, Sequence[str]]
) -> str | None:
    """Return a warning if a site has left out many of its included rows, beyond what noise explains."""
    left_out = {}
    for fate, count in counts.items():
        leaves_out_included_rows = fate in AFTER_INCLUSION and can_occur(settings, fate, count)
        if leaves_out_included_rows and count.value > _SIGNIFICANT_SDS * count.error:
            left_out[fate] = count
    left_out_rows = sum(count.value for count in left_out.values())
    noise_sd = math.hypot(*(count.error for count in left_out.values()))
    total_left_out = estimate_from_sd(left_out_rows, noise_sd)
    included_rows = total_left_out.value + counts["used"].value
    lower_bound, _ = total_left_out.ends
    # Warn only if the left-out rows clearly exceed the tolerated share, and round to at least one row.
    if lower_bound <= max(_MAX_LEFT_OUT_SHARE * included_rows, _MIN_LEFT_OUT_ROWS):
        return None

    share = format_percent(total_left_out.value / included_rows)
    if total_left_out.error:
        share = f"about {share}"
    unit = "persons" if settings.protects_persons else "rows"
    main_fate = max(left_out, key=lambda fate: left_out[fate].value)
    reason = name_reason(_LABELS[main_fate].removeprefix("left out: "), columns.get(main_fate, ()))
    warning = f"{site} left out {share} of its included {unit}. The main reason: {reason}."
    if main_fate != "unpredicted":  # that fate stems from a lack of events or follow-up, not from invalid cells
        warning += " A wrong unit or coding there can distort its figures and the total."
    return warning


def _has_unplanned_absences(settings: FederationSettings, absences: Absences, sites: int) -> bool:
    """Return whether the result lacks rows for another reason than the sampling of sites (`round.sample`).

    A result that comes from a single round, such as a count, does lack the rows of the sites that were not sampled.
    """
    if absences.rounds.get("fitting") == 1:
        return bool(absences.missed)
    unsampled_per_round = max(sites - settings.clients_per_round, 0)
    missed_rounds = sum(sum(by_purpose.values()) for by_purpose in absences.missed.values())
    return missed_rounds > unsampled_per_round * sum(absences.rounds.values())


def name_absentees(settings: FederationSettings, absences: Absences, round_name: str = "fitting rounds") -> str:
    """Return a clause for each site that missed rounds, starting with those whose absence matters most.

    The sites are ordered by the fitting rounds that they missed, then by their declared rows.

    Args:
        round_name: what to call the rounds that determine the result.
    """
    # "fitting" marks the rounds that determine the result, even in a study that fits nothing.
    rounds = f"{absences.rounds.get('fitting', 0)} {round_name}"
    missed = {site: by_purpose.get("fitting", 0) for site, by_purpose in absences.missed.items()}
    declared_rows = {entry.id: entry.examples for entry in settings.client}
    sites = sorted(missed, key=lambda site: (-missed[site], -declared_rows.get(site, 0)))

    clauses = []
    for site in sites[:_MAX_NAMED_SITES]:
        if missed[site]:
            clauses.append(f"{site} is missing from {missed[site]} of {rounds}")
        else:
            clauses.append(f"{site} is missing from a round before or after the fit")
    unnamed = sites[_MAX_NAMED_SITES:]
    if unnamed:
        most_missed = missed[unnamed[0]]
        extent = f"at most {most_missed}" if most_missed else "none"
        others = f"{len(unnamed)} more site" if len(unnamed) == 1 else f"{len(unnamed)} more sites"
        clauses.append(f"and {others}, missing from {extent} of those rounds")
    return "; ".join(clauses)


def _tabulate_absences(absences: Absences) -> ResultTable:
    fitting_rounds = absences.rounds.get("fitting", 0)  # the rounds that determine the result
    other_rounds = absences.rounds.get("other", 0)
    return ResultTable(
        name="missing-sites",
        title="Missing sites",
        columns=("site", "fitting rounds missed", "of", "other rounds missed", "of"),
        rows=tuple(
            (site, missed.get("fitting", 0), fitting_rounds, missed.get("other", 0), other_rounds)
            for site, missed in absences.missed.items()
        ),
    )
