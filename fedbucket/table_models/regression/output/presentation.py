"""Assemble the result of a regression or a survival study from its stored summary.

A result has an *answer* (the headline sentence), *exhibits* (tables and figures), notices and a methods paragraph. A
term is *withheld* if the study gives no confidence interval for it.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fedbucket.learners.results.exhibits import Exhibit
from fedbucket.learners.results.flow import read_counts
from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.outsiders import outsiders_in
from fedbucket.learners.results.partial import describe_sites, qualify_data, qualify_exhibit
from fedbucket.learners.results.rounding import describe_count, format_count, format_significant
from fedbucket.learners.results.stored_tables import ESTIMATE_COLUMNS, DataTable, parse_field
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.protocol.notices import Notice, without_repeats
from fedbucket.protocol.outsiders import find_largest_site
from fedbucket.protocol.settings import Category, FederationSettings, Table
from fedbucket.table_models.regression.coefficients import WEIGHTED_ROWS, Estimates, format_first_names
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.output.answers import find_answers
from fedbucket.table_models.regression.output.curve_exhibits import Curves
from fedbucket.table_models.regression.output.method_text import describe_methods, describe_outcome
from fedbucket.table_models.regression.output.notes import ASSUMES_VARIATION, SITE_LEVEL
from fedbucket.table_models.regression.output.site_forest import SiteForest
from fedbucket.table_models.regression.output.term_table import TermTable, tabulate_coefficients
from fedbucket.table_models.regression.outsiders import Outsiders, leave_out_effects
from fedbucket.table_models.regression.private_fit.clipped import event_count_noise_sd
from fedbucket.table_models.sums.learner import study_of
from fedbucket.wording import capitalize_first, format_compact, series

# The title for each `table.family`. A survival study has no family.
_TITLES = {"binomial": "Odds ratios", "poisson": "Rate ratios", "gaussian": "Linear regression", None: "Survival"}
_INTERCEPT = "(intercept)"
_UNRELIABLE = "An estimate without an interval is unreliable, and can bias predictions: do not report it."
_COMPARE_SITES = "To test such an input, as in a cluster trial, compare one summary figure per site."


def present_regression(settings: FederationSettings, summary: Mapping[str, Any]) -> StudyResult:
    """Build the study's result from the field `regression` of its summary."""
    table = settings.table
    names = Names(settings, outsiders_in(summary))
    assert table is not None, "a regression has a schema"
    title = _TITLES[table.family]
    if not summary.get("regression"):
        return StudyResult(title)

    estimates = parse_field(Estimates, summary["regression"], "regression")
    outsiders = Outsiders(names.outsiders, find_largest_site(settings, names.outsiders))
    terms = TermTable(Design(leave_out_effects(table, outsiders)), estimates, names)
    curves = None
    if table.survival and estimates.curves:
        curves = Curves(table.survival, estimates, names)
    remarks, stored_notices = estimates.split_notes()
    answer, other_findings = find_answers(terms, curves)
    forest = SiteForest(terms)
    methods = describe_methods(settings, estimates)

    context = []
    if answer:
        context = [*forest.describe(), *_list_context(terms, curves, other_findings, summary)]
    notices = [*_list_warnings(terms, curves), *forest.list_notices(), *stored_notices, *_warn_if_unadjusted(terms)]
    details = []
    if estimates.coefficients:
        coefficients = tabulate_coefficients(estimates, remarks, terms.label_terms())
        details.append(qualify_exhibit(coefficients, estimates.missing, names.sites))
    data = [*_list_data(estimates, names.sites), *forest.list_data()]
    if curves:
        data.append(qualify_data(curves.median_data, estimates.missing_from_curves, names.sites))
    main_missing = estimates.missing if estimates.coefficients else estimates.missing_from_curves
    has_hazard_ratios = table.survival and not table.has_only_curves
    return StudyResult(
        title=title,
        answer=answer,
        context=tuple(context),
        notices=without_repeats(notices),
        exhibits=tuple(_list_exhibits(terms, curves, remarks)),
        details=tuple(details),
        methods=(*methods, *_describe_uninformative_sites(terms), *_describe_partial_curves(terms)),
        data=tuple(data),
        main_figures=qualify_data(_tabulate_estimates(estimates), main_missing, names.sites),
        last_stage="Analysed for hazard ratios" if has_hazard_ratios else "Analysed",  # the flow diagram's last box
    )


def _describe_partial_curves(terms: TermTable) -> Iterator[str]:
    missing = terms.estimates.missing_from_curves
    if missing is not None:
        yield f"The survival curves were estimated {describe_sites(missing, terms.names.sites)}."


def _list_context(
    terms: TermTable, curves: Curves | None, curve_findings: list[Answer], summary: Mapping[str, Any]
) -> list[str]:
    """Return the sentences below the answer, so that a curve's figure is followed only by the rows of its own sites."""
    findings = [str(finding) for finding in curve_findings]
    rows = list(_describe_rows(terms, summary))
    if curves is None or terms.estimates.missing_from_curves == terms.estimates.missing:
        return [*findings, *rows]
    curve_rows = _format_rough_count(max(sum(terms.estimates.curve_rows.values()), 0))
    curve_size = f"The curves describe about {curve_rows} {terms.names.nouns}."
    if not findings:  # the curves give the answer
        return [curve_size]
    return [*rows, *findings, curve_size]


def _describe_rows(terms: TermTable, summary: Mapping[str, Any]) -> Iterator[str]:
    """Yield a sentence on how many rows were used, and how many of them had the outcome."""
    estimates = terms.estimates
    table = terms.design.table
    names = terms.names
    is_private = names.settings.uses_dp
    counts = read_counts(summary)  # the used and left-out rows; None if the study does not count them
    if estimates.rows is None:
        return
    if counts is not None:
        rows = describe_count(counts["used"], names.nouns)
    elif is_private:
        rows = f"about {estimates.rows:,} {names.nouns}"
    else:
        rows = f"{estimates.rows:,} {names.nouns}"
    text = capitalize_first(rows)
    if estimates.missing is not None:
        text += f" {describe_sites(estimates.missing, names.sites)}"
    if estimates.cases is None:  # a linear regression has no events, and a count that lacks a site is withheld
        yield f"{text}."
        return

    cases = _format_cases(estimates.cases, names.settings)
    outcome = describe_outcome(table, names)
    if table.survival and terms.coefficients:
        text += " in the hazard ratios"
    if table.family == "poisson":
        text += f"; {outcome} adds up to {cases}"
    else:
        text += f"; {cases} had {outcome}"
    if table.survival and (table.has_only_curves or is_private):  # only an exact Cox model counts later events
        text += f" by {names.phrase(table.survival.time)} = {format_compact(table.survival.grid[-1])}"
    if names.settings.protects_persons:
        text += ", with each person divided equally among their rows, and incomplete rows not counted"
    yield f"{text}."


def _warn_if_unadjusted(terms: TermTable) -> Iterator[Notice]:
    settings = terms.names.settings
    has_site_effects = bool(terms.design.sites)
    is_adjusted = has_site_effects or terms.is_stratified
    if terms.coefficients and not is_adjusted and len(settings.roster) > 1:
        yield Notice("not-adjusted-for-site", "Not adjusted for site.", ASSUMES_VARIATION)


def _describe_uninformative_sites(terms: TermTable) -> Iterator[str]:
    """Yield a sentence on the sites that added nothing to the estimates.

    Only per-site results or site effects can reveal such sites. With site effects, such a site's intercept cannot be
    estimated, and is absent from the coefficients. For the reference site, that is the model's overall intercept.
    """
    design = terms.design
    estimates = terms.estimates
    uninformative = []
    for estimate in estimates.by_site:
        is_stratum_without_events = terms.is_stratified and estimate.problem == "no events"
        if estimate.rows == 0 or is_stratum_without_events:
            uninformative.append(estimate.site)
    if design.sites and terms.coefficients and design.table.survival is None:
        if estimates.coefficients[0].term == _INTERCEPT:
            site_terms = [term for term in design.terms if design.is_site_effect(term)]
            absent_terms = [term for term in site_terms if term not in terms.coefficients]
            uninformative += [terms.level(site_factor) for (site_factor,) in absent_terms]
        else:  # the intercept is missing, so the reference site itself added nothing
            uninformative.append(design.sites[0])
    if uninformative:
        sites = series(sorted(set(uninformative)))
        yield f"No information came from {sites}, for lack of usable rows or of differing outcomes."


def _format_cases(cases: float, settings: FederationSettings) -> str:
    """Format the number of events, or the total of a count outcome, with the margin of error from any privacy noise."""
    if not settings.uses_dp:
        return format_count(estimate_from_sd(cases, 0.0))
    study = study_of(settings)
    # `event_count_noise_sd` does not apply to version 1's method or to curves alone, so these counts get no margin.
    if study.table.regression.version == 1 or study.table.has_only_curves:
        return f"about {_format_rough_count(cases)}"
    return format_count(estimate_from_sd(cases, event_count_noise_sd(study)), with_margin=True)


def _format_rough_count(count: float) -> str:
    """Format a count with at most two significant digits: 1234.5 is rounded to 1200, and 3.4 to 3."""
    two_digits = float(f"{count:.2g}")
    return format_significant(two_digits, digits=1)  # this rounds only the decimals, never the whole part


def _list_warnings(terms: TermTable, curves: Curves | None) -> Iterator[Notice]:
    """Yield the warnings of a biased method, a failed fit, withheld intervals and missing or doubtful curves."""
    estimates = terms.estimates
    table = terms.design.table
    names = terms.names
    # Version 1's private method weights the rows, which can bias the estimates. Add that warning here, because
    # summaries from early releases do not record it.
    if names.settings.uses_dp and table.regression.version == 1:
        yield WEIGHTED_ROWS
    if estimates.problem:
        yield Notice("not-converged", estimates.problem)
    yield from _warn_of_site_level(terms)
    if estimates.withheld:
        yield Notice("withheld", f"No standard errors or intervals: {estimates.withheld}.", remedy=_UNRELIABLE)
    else:
        for reason, term_names in _group_withheld_terms(terms).items():
            listed = format_first_names(term_names)
            if any(term.estimate is not None for term in estimates.coefficients if term.term in term_names):
                yield Notice("withheld", f"No interval for {listed}.", capitalize_first(reason), _UNRELIABLE)
            else:
                yield Notice("withheld", f"No estimate for {listed}.", capitalize_first(reason))
    if table.survival is not None and not estimates.problem:
        yield from _list_missing_curves(table, curves, names)
    if curves is not None:
        yield from curves.list_notices()


def _warn_of_site_level(terms: TermTable) -> Iterator[Notice]:
    """Warn of the terms, and the groups of survival curves, that vary only between sites."""
    term_names = [entry.term for entry in terms.estimates.coefficients if entry.withheld == SITE_LEVEL]
    if term_names:
        sentence = f"No interval for {format_first_names(term_names)}."
        yield Notice("withheld", sentence, capitalize_first(SITE_LEVEL), _COMPARE_SITES)
    survival = terms.design.table.survival
    if survival and survival.group and survival.group in (*survival.site_level, *survival.nearly_site_level):
        yield Notice(
            "narrow-intervals",
            f"The curves' intervals cannot show an effect of {terms.names.phrase(survival.group)}.",
            "Its groups are whole sites, and each interval describes only the sites in its group.",
        )


def _group_withheld_terms(terms: TermTable) -> dict[str, list[str]]:
    """Return the names of the withheld terms that need a warning, by reason."""
    # Withheld site effects need no warning: the answer does not depend on them, and the table marks them.
    design = terms.design
    site_terms = {design.name_term(term) for term in design.terms if design.is_site_effect(term)}
    withheld: dict[str, list[str]] = defaultdict(list)
    for coefficient in terms.estimates.coefficients:
        if coefficient.withheld == SITE_LEVEL:  # `_warn_of_site_level` covers it
            continue
        if coefficient.withheld and coefficient.term not in site_terms:
            withheld[coefficient.withheld].append(coefficient.term)

    # If any term is withheld, the intercept is withheld too. The main table does not show the intercept, so it gets no
    # separate warning if another withheld term or a site effect may be the cause.
    other_withheld = {reason: term_names for reason, term_names in withheld.items() if term_names != [_INTERCEPT]}
    if other_withheld or site_terms:
        return other_withheld
    return withheld


def _list_missing_curves(table: Table, curves: Curves | None, names: Names) -> Iterator[Notice]:
    assert table.survival is not None, "only a survival model has curves"
    group_name = table.survival.group or ""  # empty if the curves are not divided into groups
    column = table.columns.get(group_name)
    if curves is None:
        yield Notice(
            "withheld", f"There is no survival curve: too few {names.nouns} are at risk, or they have not been counted."
        )
    elif isinstance(column, Category):
        levels = (column.levels[index] for index in table.included_levels(group_name))
        missing = [names.level(group_name, level) for level in levels if level not in curves.groups]
        if missing:
            yield Notice(
                "withheld",
                f"There is no survival curve for {format_first_names(missing)}: too few {names.nouns} are at risk "
                f"up to the grid's first time, {table.survival.grid[0]:g}.",
            )


def _list_exhibits(terms: TermTable, curves: Curves | None, remarks: tuple[str, ...]) -> Iterator[Exhibit]:
    """Yield the survival figure, the table of effects, the per-site estimates and the survival table, if present."""
    table = terms.design.table
    names = terms.names
    roster = names.sites
    missing_from_curves = terms.estimates.missing_from_curves
    outcome = describe_outcome(table, names)
    if curves is not None:
        grouping = ""
        if curves.survival.group:
            grouping = f", by {names.phrase(curves.survival.group)}"
        figure = curves.figure(f"Unadjusted survival without {outcome}{grouping}")
        yield qualify_exhibit(figure, missing_from_curves, roster)
    if terms.coefficients:
        if terms.estimates.ratio:
            caption = f"{terms.measure}s of {outcome}"
        else:
            caption = f"differences in the mean of {outcome}"
            if names.unit(table.target):
                caption += f", {names.unit(table.target)}"
        if len(terms.design.inputs) > 1 or terms.design.sites:
            caption = f"adjusted {caption}"
        effects = terms.tabulate(capitalize_first(caption), tuple(_list_notes(terms)), table.regression.main_input)
        yield qualify_exhibit(effects, terms.estimates.missing, roster)
    yield from SiteForest(terms).list_tables()
    if curves is not None:
        # If there are coefficients, the remarks appear below the coefficient table instead.
        survival = curves.table(notes=() if terms.coefficients else remarks)
        yield qualify_exhibit(survival, missing_from_curves, roster)


def _list_notes(terms: TermTable) -> Iterator[str]:
    is_private = terms.names.settings.uses_dp
    noise = " and privacy noise" if is_private else ""
    yield f"CI, confidence interval, which includes sampling error{noise}."
    if len(terms.design.inputs) > 1:
        yield f"Each {terms.measure} is adjusted for all others, and shows an association, not a cause."
    else:
        yield f"Each {terms.measure} shows an association, not a cause."
    if terms.is_stratified and len(terms.names.sites) > 1:
        yield "The model is stratified by site."
    if not terms.design.sites and len(terms.names.sites) == 1:  # one table may hold several sites
        yield ASSUMES_VARIATION
    site_terms = (term for term in terms.coefficients if terms.design.is_site_effect(term))
    if any(terms.effect(term) is None for term in site_terms):
        yield "A site whose own figure is withheld is still adjusted for."
    if terms.design.table.regression.interactions:
        yield "With an interaction, an input's estimate applies when the other input is 0 or at its reference level."


def _list_data(estimates: Estimates, roster: Sequence[str]) -> Iterator[DataTable]:
    for name, records, missing in (
        ("coefficients", estimates.coefficients, estimates.missing),
        ("survival", estimates.curves, estimates.missing_from_curves),
        ("by-site", estimates.by_site, None),
    ):
        rows = [record.model_dump() for record in records]
        if rows:
            longest_row = max(rows, key=len)  # only some coefficients have `applies_at`
            field_names = list(longest_row)
            cells_by_row = [[row.get(field) for field in field_names] for row in rows]
            yield qualify_data(DataTable(name, columns=field_names, rows=cells_by_row), missing, roster)


def _tabulate_estimates(estimates: Estimates) -> DataTable:
    """Return the coefficients with their ratios, or else the points of the curves."""
    if not estimates.coefficients and estimates.curves:
        # A point of a curve has no p-value, so that cell is None.
        points = [(point.group, point.survival, point.low, point.high, None, point.time) for point in estimates.curves]
        return DataTable("estimates", (*ESTIMATE_COLUMNS, "time"), points)

    extra_fields = ["standard_error"]
    if estimates.ratio:
        extra_fields += ["ratio", "ratio_low", "ratio_high"]
    if any(coefficient.withheld for coefficient in estimates.coefficients):
        extra_fields.append("withheld")
    if any(coefficient.applies_at for coefficient in estimates.coefficients):
        extra_fields.append("applies_at")
    fields = ["term", "estimate", "low", "high", "p_value", *extra_fields]
    rows = []
    for coefficient in estimates.coefficients:
        shown_fields = fields
        if coefficient.low is None:  # without its interval, a number would look more reliable than it is
            shown_fields = ["term", "withheld"]
        shown_cells = {name: getattr(coefficient, name) for name in shown_fields}
        rows.append([shown_cells.get(name) for name in fields])
    return DataTable("estimates", (*ESTIMATE_COLUMNS, *extra_fields), rows)
