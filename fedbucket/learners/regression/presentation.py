"""The result of a regression or a survival study: its answer, its exhibits and its methods."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any

from fedbucket.exchange.notices import Notice, without_repeats
from fedbucket.exchange.settings import Category, FederationSettings, Table
from fedbucket.learners.regression.clipped import noise_in_cases
from fedbucket.learners.regression.curve_exhibits import Curves
from fedbucket.learners.regression.design import Design, Term
from fedbucket.learners.regression.method_text import describe_methods, describe_outcome
from fedbucket.learners.regression.term_table import TermTable, tabulate_coefficients
from fedbucket.learners.sums.learner import study_of
from fedbucket.models.coefficients import WEIGHTED_ROWS, Estimates, list_some
from fedbucket.results.exhibits import CI, Exhibit
from fedbucket.results.flow import read_counts
from fedbucket.results.intervals import around
from fedbucket.results.names import Names, name_level
from fedbucket.results.rounding import describe_count, format_count, format_significant
from fedbucket.results.stored_tables import DataTable, parse_field
from fedbucket.results.study import Answer, StudyResult
from fedbucket.wording import count, sentence, series

_TITLES = {"binomial": "Odds ratios", "poisson": "Rate ratios", "gaussian": "Linear regression", None: "Survival"}
_INTERCEPT = "(intercept)"
_UNRELIABLE = "An estimate without an interval serves only for predictions: do not report it."


def present_regression(settings: FederationSettings, summary: Mapping[str, Any]) -> StudyResult:
    """Return the result in the field `regression` of a summary."""
    table, names = settings.table, Names(settings)
    assert table is not None, "a regression has a schema"
    title, methods = _TITLES[table.family], tuple(describe_methods(settings))
    if not summary.get("regression"):
        return StudyResult(title, methods=methods)
    estimates = parse_field(Estimates, summary["regression"], "regression")
    terms = TermTable(Design(table), estimates, names)
    curves = Curves(table.survival, estimates, names) if table.survival and estimates.curves else None
    remarks, recorded = estimates.split_notes()
    answer, second = _find_answers(terms, curves)
    return StudyResult(
        title=title,
        answer=answer,
        context=(*map(str, second), *_describe_rows(terms, summary)) if answer else (),
        notices=without_repeats([*_list_warnings(terms, curves), *recorded, *_note_sites(terms)]),
        exhibits=tuple(_list_exhibits(terms, curves, remarks)),
        details=(tabulate_coefficients(estimates, remarks),) if estimates.coefficients else (),
        methods=methods,
        data=tuple(_list_data(estimates)),
        last_stage="Analysed for hazard ratios" if table.survival and not table.has_only_curves else "Analysed",
    )


def _find_main_input(design: Design) -> str | None:
    """Return the input that was named beforehand, or the only one."""
    return design.table.regression.main_input or (next(iter(design.inputs)) if len(design.inputs) == 1 else None)


def _find_answers(terms: TermTable, curves: Curves | None) -> tuple[Answer | None, list[Answer]]:
    """Return the answer, and the other finding of a survival study that has both curves and a main input."""
    main = _find_main_input(terms.design)
    if not terms.coefficients:
        return (curves.answer() if curves else None), []
    if main is None:
        return (curves.answer() if curves else _count_associations(terms)), []
    effect = _describe_main_effect(terms, main)
    if curves is None:
        return effect, []
    return (curves.answer(), [effect]) if curves.survival.group == main else (effect, [curves.answer()])


def _count_associations(terms: TermTable) -> Answer:
    no_effect = 1.0 if terms.estimates.ratio else 0.0
    effects = [terms.effect(term) for term in terms.coefficients if not terms.design.is_site_effect(term)]
    given = [effect for effect in effects if effect is not None]
    outcome = describe_outcome(terms.design.table, terms.names)
    if not given:
        return Answer("", f"No {terms.measure} can be given", f" for {outcome}.")
    clear = sum(not effect.ends[0] <= no_effect <= effect.ends[1] for effect in given)
    withheld = f", and {len(effects) - len(given)} more withheld" if len(given) < len(effects) else ""
    return Answer(
        f"For {outcome}, ",
        f"{clear} of {len(given)} adjusted {terms.measure}s",
        f" {'has' if clear == 1 else 'have'} a {CI} that excludes {no_effect:g}{withheld}.",
    )


def _describe_main_effect(terms: TermTable, main: str) -> Answer:
    design, names = terms.design, terms.names
    subject, outcome = names.phrase(design.source(main)), describe_outcome(design.table, names)
    pairs = [pair for pair in design.table.regression.interactions if main in pair]
    if pairs:
        others = series([names.phrase(design.source(name)) for pair in pairs for name in pair if name != main])
        key = f"has no single {terms.measure}"
        return Answer(f"For {outcome}, {subject} ", key, f", because the model lets it vary with {others}.")
    effects = {term: effect for term in terms.main_effects(main) if (effect := terms.effect(term)) is not None}
    if not effects:
        return Answer("", f"No {terms.measure} can be given", f" for {subject}.")
    adjusted = f", adjusted for {count(len(design.inputs) - 1, 'other input')}." if len(design.inputs) > 1 else "."
    order = sorted(effects, key=lambda term: effects[term].value)
    if len(order) > 1:
        first, last = (
            f"{terms.format_effect(effects[term], name)} for {terms.level(term[0])}"
            for term, name in ((order[0], CI), (order[-1], ""))
        )
        before = f"Against {subject} = {terms.reference(main)}, the {terms.measure}s for {outcome} ranged "
        return Answer(before, f"from {first} to {last}", adjusted)
    value, interval = terms.format_effect(effects[order[0]], CI).split(" ", 1)
    contrast = _describe_contrast(terms, order[0], subject)
    if not terms.estimates.ratio:
        unit = names.unit(design.table.target)
        key = f"differed by {value} {unit}" if unit else f"differed by {value}"
        return Answer(f"{contrast}, the mean of {outcome} ", key, f" {interval}{adjusted}")
    quantity = terms.measure.removesuffix(" ratio")
    before = f"{contrast}, the {quantity} of {outcome} {'were' if quantity == 'odds' else 'was'} "
    return Answer(before, f"{value} times as high", f" {interval}{adjusted}")


def _describe_contrast(terms: TermTable, term: Term, subject: str) -> str:
    (factor,) = term
    if factor.is_value:
        return f"{sentence(terms.step(factor.column).words)} of {subject}"
    return f"With {subject} = {terms.level(factor)} rather than {terms.reference(factor.column)}"


def _describe_rows(terms: TermTable, summary: Mapping[str, Any]) -> Iterator[str]:
    estimates, table, names = terms.estimates, terms.design.table, terms.names
    is_private = names.settings.guarantee is not None
    if (counts := read_counts(summary)) is not None:
        rows = describe_count(counts["used"], names.nouns)
    else:
        rows = f"{'about ' if is_private else ''}{estimates.rows:,} {names.nouns}"
    if estimates.cases is None:
        yield f"{sentence(rows)}."
    else:
        cases = _format_cases(estimates.cases, names.settings)
        outcome = describe_outcome(table, names)
        counted = f"{outcome} adds up to {cases}" if table.family == "poisson" else f"{cases} had {outcome}"
        where = " in the hazard ratios" if table.survival and terms.coefficients else ""
        divided = ", with each person divided equally among their rows" if names.settings.protects_persons else ""
        yield f"{sentence(rows)}{where}; {counted}{divided}."


def _note_sites(terms: TermTable) -> Iterator[Notice]:
    settings = terms.names.settings
    is_stratified = terms.design.table.survival is not None and settings.guarantee is None
    if terms.coefficients and not (terms.design.sites or is_stratified) and len(settings.roster) > 1:
        yield Notice("not-adjusted-for-site", "Not adjusted for site.")


def _format_cases(cases: float, settings: FederationSettings) -> str:
    """Return the number of events, or the total of a count, with the margin of its noise."""
    if settings.guarantee is None:
        return format_count(around(cases, 0.0))
    study = study_of(settings)
    if study.table.regression.version == 1 or study.table.has_only_curves:  # these measure it in other rounds
        return f"about {format_significant(float(f'{cases:.2g}'), 1)}"
    return format_count(around(cases, noise_in_cases(study)), with_margin=True)


def _list_warnings(terms: TermTable, curves: Curves | None) -> Iterator[Notice]:
    estimates, table, names = terms.estimates, terms.design.table, terms.names
    if names.settings.guarantee is not None and table.regression.version == 1:  # early summaries lack this note
        yield WEIGHTED_ROWS
    if estimates.problem:
        yield Notice("not-converged", estimates.problem)
    withheld: dict[str, list[str]] = defaultdict(list)
    for each in estimates.coefficients:
        if each.withheld:
            withheld[each.withheld].append(each.term)
    if len(withheld) > 1:  # the main table has no intercept, which any other withheld term takes along
        withheld = {reason: named for reason, named in withheld.items() if named != [_INTERCEPT]}
    if estimates.withheld:
        yield Notice("withheld", f"No standard errors or intervals: {estimates.withheld}.", remedy=_UNRELIABLE)
    else:
        for reason, named in withheld.items():
            yield Notice("withheld", f"No interval for {list_some(named)}.", sentence(reason), _UNRELIABLE)
    if table.survival is not None and not estimates.problem:
        yield from _list_missing_curves(table, curves, names)


def _list_missing_curves(table: Table, curves: Curves | None, names: Names) -> Iterator[Notice]:
    assert table.survival is not None, "only a survival model has curves"
    column = table.columns.get(table.survival.group or "")
    if curves is None:
        yield Notice(
            "withheld", f"There is no survival curve: too few {names.nouns} are at risk, or they have not been counted."
        )
    elif isinstance(column, Category):
        levels = (column.levels[index] for index in table.included_levels(table.survival.group or ""))
        if missing := [name_level(level) for level in levels if level not in curves.groups]:
            yield Notice(
                "withheld", f"There is no survival curve for {list_some(missing)}: too few {names.nouns} are at risk."
            )


def _list_exhibits(terms: TermTable, curves: Curves | None, remarks: tuple[str, ...]) -> Iterator[Exhibit]:
    table, names = terms.design.table, terms.names
    outcome = describe_outcome(table, names)
    if curves is not None:
        by = f", by {names.phrase(curves.survival.group)}" if curves.survival.group else ""
        yield curves.figure(f"Survival without {outcome}{by}")
    if terms.coefficients:
        is_adjusted = len(terms.design.inputs) > 1
        measure = f"{terms.measure}s of" if terms.estimates.ratio else "differences in the mean of"
        unit = "" if terms.estimates.ratio or not names.unit(table.target) else f", {names.unit(table.target)}"
        caption = sentence(f"{'adjusted ' if is_adjusted else ''}{measure} {outcome}{unit}")
        yield terms.tabulate(caption, tuple(_list_notes(terms)), table.regression.main_input)
    if curves is not None:
        yield curves.table(() if terms.coefficients else remarks)


def _list_notes(terms: TermTable) -> Iterator[str]:
    is_private = terms.names.settings.guarantee is not None
    yield f"CI, confidence interval, which includes sampling error{' and privacy noise' if is_private else ''}."
    adjusted = "is adjusted for all others, and " if len(terms.design.inputs) > 1 else ""
    yield f"Each {terms.measure} {adjusted}shows an association, not a cause."
    if terms.design.table.regression.interactions:
        yield "The row of an input that has an interaction holds where the other input is 0 or at its reference level."


def _list_data(estimates: Estimates) -> Iterator[DataTable]:
    for name, records in (("coefficients", estimates.coefficients), ("survival", estimates.curves)):
        rows = [record.model_dump() for record in records]
        if rows:
            yield DataTable(name, list(rows[0]), [list(row.values()) for row in rows])
