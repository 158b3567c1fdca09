"""Turn the summary of a statistics study, or of a count of eligible rows, into a `StudyResult` for display.

The *baseline table* is a paper's "Table 1". A *margin* is the distance from a value to the farther end of its 95 %
interval.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

import numpy as np

from fedbucket.learners.prediction.hidden_ranges import is_hidden
from fedbucket.learners.results.exhibits import Axis, Exhibit, Mark, Row, Table
from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds, estimate_from_sd
from fedbucket.learners.results.missing_numbers import warn_of_missing_numbers
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.rounding import (
    NOT_GIVEN,
    describe_count,
    format_count,
    format_margin,
    format_percent,
    margin_of,
)
from fedbucket.learners.results.stored_tables import parse_field, tables_in, tabulate_estimates
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.protocol.documents import Document
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Numeric
from fedbucket.table_models.statistics.baseline_cells import FOUR_FIFTHS, BaselineTable, describe_counting, format_end
from fedbucket.table_models.statistics.clipped_means import rename_stored_means
from fedbucket.table_models.statistics.consistency import project_counts
from fedbucket.table_models.statistics.counts import ALL_SITES
from fedbucket.table_models.statistics.differences import list_data
from fedbucket.table_models.statistics.lost_ends import LOST_ENDS
from fedbucket.table_models.statistics.summaries import TOO_FEW
from fedbucket.table_models.statistics.table_one import TableOne
from fedbucket.tables.checks.exclusions import MANY
from fedbucket.tables.formats.cells import cell_to_number
from fedbucket.wording import SPACE, capitalize_first, count, join_first_few, series

# A histogram with at least this many bins omits the counts that are at most twice the noise's standard deviation.
_LONG_HISTOGRAM_BINS = 20
_PRECISE_MARGIN = 0.25  # the headline gives a group's share only if the total's relative margin is below this


class Eligible(Document):
    """The field `eligible` of a summary.

    Attributes:
        unit: what `overall` and `sites` count: "rows" or "persons".
        overall: the count of all sites; None if a site did not answer.
        sites: each site's count; None for a site that did not answer.
        persons: the number of persons at each site and at `ALL_SITES`. Only a count of rows without noise can have it.
    """

    unit: str
    overall: Estimate | None
    sites: dict[str, Estimate | None]
    persons: dict[str, int] | None


def present_counts(settings: FederationSettings, summary: Mapping[str, Any]) -> StudyResult:
    """Return the result in the field `eligible` of a summary."""
    names = Names(settings)
    methods = (f"We counted the eligible {names.nouns}.", *_describe_margins(settings, "Counts"))
    if not summary.get("eligible"):
        return StudyResult("Count", methods=methods)
    eligible = parse_field(Eligible, summary["eligible"], "eligible")
    return StudyResult(
        "Count",
        _state_count(eligible, summary, names),
        exhibits=(_tabulate_eligible(eligible, summary, names),),
        methods=methods,
        last_stage="Eligible",
        main_figures=tabulate_estimates({**eligible.sites, ALL_SITES: eligible.overall}),
    )


def _state_count(eligible: Eligible, summary: Mapping[str, Any], names: Names) -> Answer:
    """Return the headline of a count. Its first part is empty, because the emphasised part leads."""
    if eligible.overall is None:
        absent = join_first_few(list(summary["row_flow"]["missing_sites"]))
        return Answer("", f"No total of the eligible {names.nouns} can be given", f", because it would lack {absent}.")
    total = capitalize_first(describe_count(eligible.overall, names.nouns))
    margin = margin_of(eligible.overall)
    margin_text = f" (±{SPACE}{format_margin(margin)})" if margin else ""
    if eligible.persons:
        persons = format_count(estimate_from_sd(eligible.persons[ALL_SITES], error=0.0))
        sentence_end = f" of {persons} persons{margin_text} are eligible."
    else:
        sentence_end = f"{margin_text} are eligible."
    return Answer("", total, sentence_end)


def present_statistics(settings: FederationSettings, summary: Mapping[str, Any]) -> StudyResult:
    """Return the result in the field `statistics` of a summary."""
    statistics = summary.get("statistics")
    if not statistics:
        return StudyResult("Baseline table")
    names = Names(settings)
    baselines = {}
    for name, field in (("baseline", "baseline"), ("baseline-by-site", "baseline_by_site")):
        if statistics.get(field):
            stored = parse_field(BaselineTable, statistics[field], field)
            baselines[name] = rename_stored_means(stored, settings.table)
    trimmed = {name: baseline.without_empty_groups() for name, baseline in baselines.items()}
    overall = TableOne(trimmed["baseline"], names)

    by_phrase = ""
    if overall.baseline.by:
        by_phrase = f", by {names.phrase(overall.baseline.by)}"
    exhibits: list[Exhibit] = [overall.tabulate("baseline", f"Characteristics of the {names.nouns}{by_phrase}")]
    figure = overall.figure()
    if figure:
        exhibits.append(figure)
    if "baseline-by-site" in baselines:
        eligible = parse_field(Eligible, statistics["eligible"], "eligible")
        exhibits.append(_tabulate_eligible(eligible, summary, names))
        by_site = TableOne(trimmed["baseline-by-site"], names)
        exhibits.append(by_site.tabulate("baseline-by-site", "Characteristics by site"))

    counting_notes = overall.counting_notes
    notices = list(_list_warnings(statistics, trimmed, names))
    notices += [Notice("counting", note) for note in counting_notes]
    interval_tables = []
    data = []
    for name, baseline in baselines.items():
        interval_tables.append(
            TableOne(baseline, names).tabulate_intervals(f"{name}-cells", f"Every cell of {name}.csv")
        )
        data.append(baseline.to_data(name, describe_counting(settings)))
    return StudyResult(
        title="Baseline table",
        answer=_state_answer(overall),
        notices=tuple(notices),
        exhibits=tuple(exhibits),
        details=(*interval_tables, *_list_histograms(statistics, baselines["baseline"], names, counting_notes)),
        methods=tuple(_describe_methods(overall)),
        data=(*data, *list_data(overall.differences)),
        main_figures=trimmed["baseline"].to_estimates(),
        last_stage="Described",
    )


def _read_sizes(baseline: BaselineTable) -> tuple[Estimate, dict[str, Estimate]]:
    """Return the number of all rows, and each group's size by its level."""
    # The table's first line has the sizes: first that of all rows, and then that of each group.
    total, *sizes = (cell.estimate or estimate_from_sd(0.0, 0.0) for cell in baseline.lines[0].cells)
    levels = [group.removeprefix(f"{baseline.by}: ") for group in baseline.groups[1:]]
    return total, dict(zip(levels, sizes, strict=True))


def _state_answer(table: TableOne) -> Answer:
    """Return the headline: the share of the smaller of two groups, or else the size of the table."""
    baseline = table.baseline
    names = table.names
    total, sizes = _read_sizes(baseline)
    total_text = describe_count(total, names.nouns)
    groups = []
    for level, size in sizes.items():
        size_low, _ = size.ends
        if size_low >= 0.5:  # the group clearly has a row
            groups.append(level)
    # If privacy protects persons, each of a person's k rows counts as 1/k, and those rows may lie in different groups.
    # A group's size is then not a number of persons, so state no share.
    has_fractional_rows = names.settings.protects_persons
    is_precise = margin_of(total) < _PRECISE_MARGIN * total.value
    if baseline.by and len(groups) == 2 and is_precise and not has_fractional_rows:
        smaller = min(groups, key=lambda level: sizes[level].value)
        share = format_percent(min(sizes[smaller].value / total.value, 1.0))
        is_noised = total.error > 0
        if is_noised:
            share = f"about {share}"
        return Answer(f"Of {total_text}, ", f"{share} had {names.condition(baseline.by, smaller)}", ".")

    by_phrase = ""
    if baseline.by and groups:
        by_phrase = f", in {count(len(groups), 'group')} by {names.phrase(baseline.by)}"
    return Answer("The table describes ", total_text, f" in {count(len(table.columns), 'characteristic')}{by_phrase}.")


def _list_warnings(
    statistics: Mapping[str, Any], baselines: Mapping[str, BaselineTable], names: Names
) -> Iterator[Notice]:
    """Yield the warnings of uncounted sites or rows, of withheld figures, and of missing numbers."""
    absent = statistics.get("not_counted")
    if absent:
        yield Notice("missing-sites", f"The rows of {series(absent)} were not counted: no budget left, or no answer.")
    if not baselines["baseline"].all_rows:  # an old study that left out the held-out fifth of its rows
        yield Notice("biased-method", f"{capitalize_first(FOUR_FIFTHS)}.")
    for name, baseline in baselines.items():
        where = " by site" if name == "baseline-by-site" else ""
        for reason, columns in baseline.list_withheld():
            labels = join_first_few([names.label(column) for column in columns])
            yield Notice("withheld", f"Figures of {labels}{where} are withheld ({NOT_GIVEN}): {reason}.")
    if names.settings.uses_dp:
        yield from warn_of_missing_numbers(_measure_missing_numbers(baselines, names))


def _measure_missing_numbers(baselines: Mapping[str, BaselineTable], names: Names) -> dict[str, float]:
    """Return each number's share of missing values, if it is clearly above 0.

    If few are missing overall, the sites' shares are added, because the total can hide one site's unread labels.
    """
    shares = {}
    for column, _, share in _list_missing_shares(baselines["baseline"], ["all"], names):
        shares[names.label(column)] = share
    if "baseline-by-site" in baselines:
        for column, site, share in _list_missing_shares(baselines["baseline-by-site"], names.settings.roster, names):
            if shares.get(names.label(column), 0.0) <= MANY:
                shares[f"{names.label(column)} at {site}"] = share
    return shares


def _list_missing_shares(
    baseline: BaselineTable, groups: Collection[str], names: Names
) -> Iterator[tuple[str, str, float]]:
    """Yield a numeric column, one of `groups`, and the share of missing values, wherever that is clearly above 0."""
    table = names.settings.table
    columns = table.columns if table else {}
    withheld = dict(baseline.list_withheld()).get(LOST_ENDS, [])
    for line in baseline.lines:
        if line.statistic != "missing" or not isinstance(columns.get(line.column), Numeric) or line.column in withheld:
            continue
        for group, cell in zip(baseline.groups, line.cells, strict=True):
            if group in groups and cell.share and cell.share_low:
                yield line.column, group, cell.share


def _describe_methods(table: TableOne) -> Iterator[str]:
    """Yield the sentences of the methods paragraph."""
    baseline = table.baseline
    names = table.names
    by_phrase = ""
    if baseline.by:
        by_phrase = f", overall and by {names.phrase(baseline.by)}"
    spread = " and standard deviations" if baseline.exact else ""
    yield (
        "We described categories by counts and percentages, "
        f"and numbers by means{spread}, medians and quartiles{by_phrase}."
    )
    yield from table.counting_notes

    ranges = {}
    for line in baseline.lines:
        for cell in line.cells:
            if cell.is_clipped:
                range_text = f"{format_end(cell.clipped_low)} to {format_end(cell.clipped_high)}"
                range_text = baseline.ungroup_years(line.column, range_text)
                ranges[line.column] = f"{range_text} ({names.phrase(line.column)})"
    if ranges:
        yield f"Means are of values clipped to {series(list(ranges.values()))}."
    if not baseline.exact and any(line.is_mean for line in baseline.lines):
        subject = "Quartiles" if baseline.measured_means else "Means and quartiles"
        yield f"{subject} were estimated from histograms."
    yield from _describe_margins(names.settings, "All figures")
    if names.settings.uses_dp and baseline.consistent:
        yield "Counts were adjusted by least squares, so that they add up and none is negative."
    if table.differences:
        yield "The groups were compared by standardised mean differences."
    yield "No tests were made."


def _describe_margins(settings: FederationSettings, subject: str) -> Iterator[str]:
    if settings.uses_dp:
        yield f"{subject} contain privacy noise, and their 95{SPACE}% margins include no sampling error."


def _tabulate_eligible(eligible: Eligible, summary: Mapping[str, Any], names: Names) -> Table:
    """Return the table of the eligible rows or persons, by site and in total."""
    rows = []
    for site, size in (*eligible.sites.items(), (ALL_SITES, eligible.overall)):
        cells = [NOT_GIVEN if size is None else format_count(size, with_margin=True)]
        if eligible.persons:
            persons = eligible.persons.get(site)
            if persons is None:
                cells.append(NOT_GIVEN)
            else:
                exact_count = estimate_from_sd(persons, error=0.0)
                cells.append(format_count(exact_count))
        mark = None if size is None else Mark(size.value, *size.ends)
        rows.append(Row(site, tuple(cells), mark, is_strong=site == ALL_SITES))

    head: tuple[str, ...] = ("Site", capitalize_first(names.nouns))
    if eligible.persons:
        head += ("Persons",)
    notes_by_table = {table.name: table.notes for table in tables_in(summary)}
    notes = notes_by_table.get("eligible", ())
    axis = None
    if eligible.sites:
        axis = Axis(capitalize_first(names.nouns), reference=0.0)
    return Table("eligible", f"Eligible {names.nouns}", head, tuple(rows), notes, axis)


def _read_level_counts(baseline: BaselineTable, column: str, fallback: Estimate) -> dict[str, Estimate]:
    """Return the count of each level of a categorical column, over all groups.

    `fallback` replaces a missing count. Counts are never withheld, so only a damaged summary needs it.
    """
    counts = {}
    for line in baseline.lines:
        if line.column == column:
            overall_cell = line.cells[0]
            counts[line.level] = overall_cell.estimate or fallback
    return counts


def _list_bins(name: str, column: Mapping[str, Any], baseline: BaselineTable, noise_sd: float) -> dict[str, Estimate]:
    """Return a column's counts by bin, consistent with the baseline table."""
    total, sizes = _read_sizes(baseline)
    if noise_sd and name == baseline.by:  # the bins of the grouping column are the groups
        return sizes
    if noise_sd and column["kind"] == "category":
        return _read_level_counts(baseline, name, fallback=total)

    values = np.array(list(column["counts"].values()))
    if noise_sd:
        values = project_counts(values, total.value)  # the nearest non-negative counts with that total
    stored_intervals = column.get("count_intervals", {})
    bins = {}
    for label, value in zip(column["counts"], values.tolist(), strict=True):
        low, high = stored_intervals.get(label) or estimate_from_sd(value, noise_sd).within(minimum=0).ends
        # The projection may have moved the count out of its stored interval. If so, widen the interval.
        bins[label] = estimate_from_bounds(value, min(low, value), max(high, value))
    return bins


def _list_histograms(
    statistics: Mapping[str, Any], baseline: BaselineTable, names: Names, counting_notes: tuple[str, ...]
) -> Iterator[Table]:
    """Yield a table of counts by bin for each column. `counting_notes` explain what is counted."""
    noise_sd = statistics["error"]  # 0 in a study without noise
    head: tuple[str, ...] = ("Value", capitalize_first(names.nouns))
    if noise_sd:
        head += (f"95{SPACE}% interval",)
    axis = Axis(names.nouns, reference=0.0)

    for number, (name, column) in enumerate(statistics["columns"].items(), start=1):
        rows = []
        counts = _list_bins(name, column, baseline, noise_sd)
        notes = []
        if noise_sd and _has_hidden_range(name, column, names):
            counts = {"missing": counts["missing"]}
            notes.append("The noise hides this column's range, so no bins are shown: agree on a range.")
        for label, size in counts.items():
            exceeds_noise = size.value > 2 * noise_sd
            if len(counts) < _LONG_HISTOGRAM_BINS or exceeds_noise:
                rows.append(_make_bin_row(names.level(name, label), size, is_exact=not noise_sd))
        if column["quantiles"]:
            notes.append(_describe_quantiles(column, is_exact=not noise_sd))
        if len(rows) < len(counts):
            omitted = "those with a count of at most twice the noise's SD" if noise_sd else "the empty ones"
            notes.append(f"Of {len(counts)} bins, {omitted} are left out.")
        caption = f"Distribution of {names.with_unit(name)}"
        yield Table(f"histogram-{number}", caption, head, tuple(rows), (*notes, *counting_notes), axis)


def _has_hidden_range(name: str, column: Mapping[str, Any], names: Names) -> bool:
    """Return whether a column's learned bins hold nothing but 0, or have too few rows to have been placed well."""
    table = names.settings.table
    if table is None or column["kind"] != "numeric" or getattr(table.columns.get(name), "range", None):
        return False
    if TOO_FEW in column.get("withheld_quantiles", {}).values():
        return True
    below, *_, above, _missing = column["counts"]
    return is_hidden(cell_to_number(below.removeprefix("below ")), cell_to_number(above.removesuffix(" and above")))


def _make_bin_row(label: str, size: Estimate, is_exact: bool) -> Row:
    low, high = size.ends
    if is_exact:
        cells = [format_count(estimate_from_sd(size.value, error=0.0))]
    else:
        cells = [f"{max(round(size.value), 0):,}", f"{low:,.0f} to {high:,.0f}"]
    return Row(label, tuple(cells), Mark(max(size.value, 0.0), low, high))


def _describe_quantiles(column: Mapping[str, Any], is_exact: bool) -> str:
    parts = []
    for share, value in column["quantiles"].items():
        where = "withheld" if value is None else f"at {value}"
        text = f"{100 * float(share):g}{SPACE}% {where}"
        interval = column.get("quantile_intervals", {}).get(share)
        if interval and not is_exact:
            low, high = interval
            text += f" ({low} to {high})"
        parts.append(text)
    return f"Quantiles: {'; '.join(parts)}."
