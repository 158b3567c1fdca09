"""The sentences of a report's methods paragraph that all kinds of study share. `reader.py` puts them together.

They are derived from the study's settings and its summary. The summary's `row_flow` records how many rows were included
and left out, and which sites missed which rounds.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from fedbucket.learners.results.flow import can_occur, measure_left_out_share, read_counts
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.lenient import as_mapping
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.rounding import format_percent
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content.ending import ending, lacks_result
from fedbucket.reports.content.facts import RunFacts
from fedbucket.reports.content.run_summary import parse_run_summary
from fedbucket.reports.content.site_comparison import describe_split
from fedbucket.tables.checks.exclusions import MANY
from fedbucket.wording import count, format_compact, series

_EXCLUSIONS = {
    "malformed": "that were malformed",
    "without_person": "that had no person identifier",
    "without_outcome": "whose outcome was missing or not valid",
    "incomplete": "with a missing, unlisted or invalid input",
    "unpredicted": "at a site without events or without follow-up up to the horizon",
    "undeclared": "in excess of a site's declared number of rows",
}
_MAX_NAMED_SITES = 12


def describe_population(
    run: RunFacts, settings: FederationSettings | None, summary: Mapping[str, Any]
) -> Iterator[str]:
    """Yield the sentences on which sites' rows were included, and which rows were excluded."""
    if lacks_result(run):
        yield "No site's data entered a result."
        return
    row_flow = parse_run_summary(summary).row_flow or {}
    clients = _list_contributors(run, row_flow, never_averaged=as_mapping(summary.get("never_averaged")))
    sites = count(len(clients), "site")
    if len(clients) <= _MAX_NAMED_SITES:
        sites += f" ({series(clients)})"
    if settings is None or settings.table is None:
        yield f"We used the data of {sites}."
        split = describe_split(run)
        if split:
            yield split
        return

    names = Names(settings)
    table = settings.table
    criteria = []
    for name, criterion in sorted(table.include.items()):
        criteria.append(criterion.describe(names.phrase(name)))
    condition = f" where {series(criteria)}" if criteria else ""
    yield f"We included the {names.nouns} of {sites}{condition}."

    counts = read_counts(summary)
    exclusions = _list_exclusions(settings, counts, as_mapping(row_flow.get("columns")))
    if exclusions:
        yield f"We excluded rows {', and rows '.join(exclusions)}."
    left_out_share = measure_left_out_share(settings, counts or {})
    if left_out_share is not None:  # some rows were left out, and clearly more than noise could explain
        is_noised = bool(left_out_share.error)
        qualifier = "about " if is_noised else ""
        yield f"That left out {qualifier}{format_percent(left_out_share.value)} of the included {names.nouns}."
        lowest_share, _ = left_out_share.ends  # of its confidence interval
        has_lost_many_rows = lowest_share > MANY  # `MANY` is a share of the rows
        if has_lost_many_rows and len(clients) > 1 and not table.per_site:
            yield "The released counts do not show how much each site contributed."
    empty_sites = row_flow.get("empty_sites")
    if empty_sites:
        yield f"There were no usable {names.nouns} at {series(empty_sites)}."


def _list_exclusions(
    settings: FederationSettings, counts: Mapping[str, Estimate] | None, columns_by_reason: Mapping[str, Any]
) -> list[str]:
    """Return a phrase for each reason that may have excluded at least one row.

    Args:
        counts: the number of rows for each reason; None if the study does not count its rows.
        columns_by_reason: the columns whose cells can exclude a row; empty if the summary does not record them.
    """
    if counts is None:
        return [_EXCLUSIONS[reason] for reason in ("without_outcome", *columns_by_reason.keys() & {"incomplete"})]
    phrases = []
    for reason, phrase in _EXCLUSIONS.items():
        if reason not in counts or not can_occur(settings, reason, counts[reason]):
            continue
        # If the summary lists columns, but none that can make a row incomplete, the model accepts missing inputs.
        accepts_missing_inputs = bool(columns_by_reason) and "incomplete" not in columns_by_reason
        is_noised = bool(counts[reason].error)
        if reason == "incomplete" and accepts_missing_inputs and is_noised:
            continue  # no row can be incomplete, so the count is pure noise
        _, highest_count = counts[reason].ends  # of its confidence interval
        if highest_count >= 0.5:  # a noised count that rounds to one row or more
            phrases.append(phrase)
    return phrases


def _list_contributors(run: RunFacts, row_flow: Mapping[str, Any], never_averaged: Iterable[str]) -> list[str]:
    """Return the sites that contributed rows to the fit.

    A site is left out if the released figures show that it had no rows, or that it missed every fitting round. If
    that leaves no site, all are returned.
    """
    # "fitting" marks the rounds that determine the result, even in a study that fits no model.
    fitting_rounds = as_mapping(row_flow.get("rounds")).get("fitting")
    idle = {*never_averaged, *(row_flow.get("empty_sites") or ())}
    for site, missed_rounds in as_mapping(row_flow.get("missing_sites")).items():
        if missed_rounds.get("fitting", 0) == fitting_rounds:
            idle.add(site)
    contributors = [site for site in run.clients if site not in idle]
    return contributors or list(run.clients)


def describe_clipping(settings: FederationSettings | None, columns: list[str]) -> Iterator[str]:
    """Yield a sentence on the ranges to which these columns were clipped. Columns without a range are skipped."""
    if settings is None or settings.table is None:
        return
    names = Names(settings)
    clipped = []
    for name in columns:
        ends = getattr(settings.table.columns[name], "range", None)
        if ends is not None:
            low, high = map(_format_limit, ends)
            unit = f" {names.unit(name)}" if names.unit(name) else ""
            clipped.append(f"{low} to {high}{unit} ({names.phrase(name)})")
    if clipped:
        yield f"Values were clipped to {series(clipped)}."


def _format_limit(limit: object) -> str:
    return format_compact(limit) if isinstance(limit, float) else str(limit)


def describe_protocol(run: RunFacts, settings: FederationSettings | None, summary: Mapping[str, Any]) -> Iterator[str]:
    """Yield the sentences on which sites were missing, whether the study ended early, and what the sites shared."""
    yield from _describe_missing_sites(run, summary)
    if run.not_taking_part:
        yield f"Not every member took part ({'; '.join(run.not_taking_part)})."
    is_running = run.finished is None
    ran_all_rounds = run.finished == "rounds"
    if not is_running and not ran_all_rounds:
        clause = ending(run)
        yield f"The study {clause[0].lower()}{clause[1:]}."
    if settings is not None and settings.uses_sums:
        uploads = "sums"
    else:
        uploads = "model updates"
    if not run.shares_metrics_openly:
        uploads = f"only {uploads}"
    aggregation_clause = ""
    if run.stated_privacy.secure_aggregation:
        aggregation_clause = ", by secure aggregation"
    # A deployed study is read from its bucket alone, but so is a local run that has no summary.json yet.
    is_deployed = run.bucket_only and not run.local_state
    if lacks_result(run):  # a site may have sent nothing
        yield f"The study asked the sites for {uploads}{aggregation_clause}."
    elif is_deployed:
        yield f"Each site kept its records and shared {uploads}{aggregation_clause}."
    else:
        yield f"The study ran on one machine, where each site contributed {uploads}{aggregation_clause}."
    if run.shares_metrics_openly:
        guarantee_clause = ", outside the privacy guarantee" if run.private else ""
        yield f"The sites also shared their own metrics of each round without noise{guarantee_clause}."
    if run.version and not lacks_result(run):
        yield f"The results were computed with fedbucket {run.version}."


def _describe_missing_sites(run: RunFacts, summary: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence on the rounds that each site missed, from the summary's `row_flow` or else from the rounds."""
    flow = parse_run_summary(summary).row_flow or {}
    verb = "missed"
    if flow.get("missing_sites") is not None:
        missed = {site: sum(rounds.values()) for site, rounds in flow["missing_sites"].items()}
        total = sum(flow["rounds"].values())
        if run.stated_privacy.sample:
            verb = "missed or was not sampled for"  # the stored counts include both
    elif run.rounds:
        completed = [round_ for round_ in run.rounds if not round_.void]
        missed_rounds: Counter[str] = Counter()
        for round_ in completed:
            missed_rounds.update({*round_.absent, *round_.withdrawn, *round_.rejected, *round_.left_out})
        missed = dict(sorted(missed_rounds.items()))
        total = len(completed)
    else:
        if run.hidden_rounds:  # the reader may not read the rounds' records
            yield "Whether a site was missing from a round is known only to the coordinator."
        return
    if missed:
        absences = [f"{site} {verb} {rounds}" for site, rounds in missed.items()]
        yield f"Of {count(total, 'completed round')}, {series(absences)}."
