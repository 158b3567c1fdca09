"""The sentences of the methods paragraph that all kinds of study share. They follow from the settings that ran."""

from collections.abc import Iterator, Mapping
from typing import Any

from fedbucket.learners.results.flow import can_occur, measure_loss, read_counts
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.rounding import format_percent
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content.ending import ending
from fedbucket.reports.content.facts import Run
from fedbucket.tables.checks.exclusions import MANY
from fedbucket.wording import count, sentence, series, short

_EXCLUSIONS = {
    "malformed": "that were malformed",
    "without_person": "that named no person",
    "without_outcome": "whose outcome was missing or not valid",
    "incomplete": "with a missing, unlisted or invalid input",
    "undeclared": "beyond a site's declared number",
}
_MOST_SITES = 12  # that are named


def describe_population(run: Run, settings: FederationSettings | None, summary: Mapping[str, Any]) -> Iterator[str]:
    """Yield whose rows were included, which were excluded, and how values were clipped."""
    clients = _list_contributors(run, summary)
    sites = count(len(clients), "site") + (f" ({series(clients)})" if len(clients) <= _MOST_SITES else "")
    if settings is None or settings.table is None:
        yield f"We used the data of {sites}."
        if run.data_split:
            yield f"{sentence(run.data_split).removesuffix('.')}."
        return
    names = Names(settings)
    table = settings.table
    criteria = [criterion.describe(names.phrase(name)) for name, criterion in sorted(table.include.items())]
    yield f"We included the {names.nouns} of {sites}{f' where {series(criteria)}' if criteria else ''}."
    counts = read_counts(summary)
    if counts is None:
        excluded = [_EXCLUSIONS["without_outcome"]]
    else:
        possible = [fate for fate, each in counts.items() if can_occur(settings, fate, each) and each.ends[1] >= 0.5]
        excluded = [phrase for fate, phrase in _EXCLUSIONS.items() if fate in possible]
    if excluded:
        yield f"We excluded rows {', and rows '.join(excluded)}."
    share = measure_loss(settings, counts or {})
    if share is not None:
        amount = f"{'about ' if share.error else ''}{format_percent(share.value)}"
        yield f"That left out {amount} of the included {names.nouns}."
        if share.ends[0] > MANY and len(clients) > 1 and not table.per_site:
            yield "The released counts do not show how much each site contributed."
    empty = (summary.get("row_flow") or {}).get("empty_sites")
    if empty:
        yield f"There were no usable {names.nouns} at {series(empty)}."


def _list_contributors(run: Run, summary: Mapping[str, Any]) -> list[str]:
    """Return the sites, without those that the released figures show to have missed the fit or to have no rows."""
    flow = summary.get("row_flow") or {}
    fits = (flow.get("rounds") or {}).get("fitting")
    idle = {site for site, missed in (flow.get("missing_sites") or {}).items() if missed.get("fitting", 0) == fits}
    idle.update(flow.get("empty_sites") or ())
    return [site for site in run.clients if site not in idle] or list(run.clients)


def describe_clipping(settings: FederationSettings | None, columns: list[str]) -> Iterator[str]:
    """Yield the agreed range of each of these columns that has one."""
    if settings is None or settings.table is None:
        return
    names = Names(settings)
    clipped = []
    for name in columns:
        ends = getattr(settings.table.columns[name], "range", None)
        if ends is not None:
            low, high = (short(end) if isinstance(end, float) else str(end) for end in ends)
            unit = f" {names.unit(name)}" if names.unit(name) else ""
            clipped.append(f"{low} to {high}{unit} ({names.phrase(name)})")
    if clipped:
        yield f"Values were clipped to {series(clipped)}."


def describe_protocol(run: Run, settings: FederationSettings | None, summary: Mapping[str, Any]) -> Iterator[str]:
    """Yield who was missing, whether the study ended early, and what the sites shared."""
    yield from _describe_missing_sites(run, summary)
    if run.finished not in (None, "rounds"):
        yield f"The study {ending(run)[0].lower()}{ending(run)[1:]}."
    if settings is not None and settings.uses_sums:
        shared = "sums"
    else:
        shared = "model updates"
    if not run.shares_metrics_openly:
        shared = f"only {shared}"
    masked = ""
    if run.privacy.get("secure_aggregation"):
        masked = ", by secure aggregation"
    if run.bucket_only:
        yield f"Each site kept its records and shared {shared}{masked}."
    else:
        yield f"The federation ran on one machine, where each site contributed {shared}{masked}."
    if run.shares_metrics_openly:
        outside = ", outside the privacy guarantee" if run.private else ""
        yield f"The sites also shared their own metrics of each round without noise{outside}."
    if run.version:
        yield f"The results were computed with fedbucket {run.version}."


def _describe_missing_sites(run: Run, summary: Mapping[str, Any]) -> Iterator[str]:
    flow = summary.get("row_flow") or {}
    if flow.get("missing_sites") is not None:
        missed = {site: sum(rounds.values()) for site, rounds in flow["missing_sites"].items()}
        total = sum(flow["rounds"].values())
    elif run.rounds:
        completed = [each for each in run.rounds if not each.void]
        absent = {
            site for each in completed for site in (*each.absent, *each.withdrawn, *each.rejected, *each.left_out)
        }
        missed = {site: sum(site not in each.cohort for each in completed) for site in sorted(absent)}
        total = len(completed)
    else:
        if run.hidden_rounds:
            yield "Whether a site was missing from a round is known only to the coordinator."
        return
    if missed:
        yield (
            f"Of {count(total, 'completed round')}, "
            f"{series([f'{site} missed {each}' for site, each in missed.items()])}."
        )
    if run.not_taking_part:
        yield f"Not every member took part ({'; '.join(run.not_taking_part)})."
