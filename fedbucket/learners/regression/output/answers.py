"""The sentence with which the result of a regression leads."""

from fedbucket.learners.regression.design import Term
from fedbucket.learners.regression.output.curve_exhibits import Curves
from fedbucket.learners.regression.output.method_text import describe_outcome
from fedbucket.learners.regression.output.term_table import TermTable
from fedbucket.learners.results.exhibits import CI
from fedbucket.learners.results.study import Answer
from fedbucket.wording import count, sentence, series


def find_answers(terms: TermTable, curves: Curves | None) -> tuple[Answer | None, list[Answer]]:
    """Return the answer, and the other finding of a survival study that has both curves and a main input."""
    main = terms.design.main_input
    if not terms.coefficients:
        return (curves.answer() if curves else None), []
    if main is None:
        return (curves.answer() if curves else _count_associations(terms)), []
    effect = _describe_main_effect(terms, main)
    return effect, [curves.answer()] if curves else []


def _describe_adjustment(terms: TermTable, inputs: int = 0) -> str:
    """Return the end of an answer: how it allows for site, and for so many other inputs."""
    others = count(inputs, "other input")
    adjusted = f", adjusted for {others}" if inputs else ""
    if len(terms.names.settings.roster) < 2:
        return f"{adjusted}."
    if terms.design.sites:
        if inputs:
            return f", adjusted for site and {others}."
        return ", adjusted for site."
    return f"{adjusted}, {'stratified by' if terms.is_stratified else 'not adjusted for'} site."


def _count_associations(terms: TermTable) -> Answer:
    no_effect = 1.0 if terms.estimates.ratio else 0.0
    effects = [terms.effect(term) for term in terms.coefficients if not terms.design.is_site_effect(term)]
    given = [effect for effect in effects if effect is not None]
    outcome = describe_outcome(terms.design.table, terms.names)
    if not given:
        return Answer("", f"No {terms.measure} can be given", f" for {outcome}.")
    clear = sum(not effect.ends[0] <= no_effect <= effect.ends[1] for effect in given)
    withheld = ""
    if len(given) < len(effects):
        withheld = f" ({len(effects) - len(given)} more withheld)"
    return Answer(
        f"For {outcome}, ",
        f"{clear} of {len(given)} {terms.measure}s",
        f" {'has' if clear == 1 else 'have'} a {CI} that excludes {no_effect:g}{withheld}{_describe_adjustment(terms)}",
    )


def _describe_main_effect(terms: TermTable, main: str) -> Answer:
    design = terms.design
    names = terms.names
    subject = names.phrase(design.source(main))
    outcome = describe_outcome(design.table, names)
    pairs = [pair for pair in design.table.regression.interactions if main in pair]
    if pairs:
        others = series([names.phrase(design.source(name)) for pair in pairs for name in pair if name != main])
        key = f"has no single {terms.measure}"
        return Answer(f"For {outcome}, {subject} ", key, f", because the model lets it vary with {others}.")
    effects = {term: effect for term in terms.main_effects(main) if (effect := terms.effect(term)) is not None}
    if not effects:
        return Answer("", f"No {terms.measure} can be given", f" for {subject}.")
    adjusted = _describe_adjustment(terms, len(design.inputs) - 1)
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
