"""Write the *answer* of a regression: the headline sentence that opens its results.

An `Answer` has three parts: the text before the key phrase, the key phrase, and the text after it. The *main input* is
the input of primary interest, such as a treatment.

`terms.measure` names the kind of effect, such as "odds ratio". An effect is *withheld* if the fit gives no interval for
it. `terms.effect` then returns None.
"""

from fedbucket.learners.results.exhibits import CI
from fedbucket.learners.results.partial import qualify_answer
from fedbucket.learners.results.study import Answer
from fedbucket.table_models.regression.design import Term
from fedbucket.table_models.regression.output.curve_exhibits import Curves
from fedbucket.table_models.regression.output.method_text import describe_outcome
from fedbucket.table_models.regression.output.term_table import TermTable
from fedbucket.wording import capitalize_first, count, series


def find_answers(terms: TermTable, curves: Curves | None) -> tuple[Answer | None, list[Answer]]:
    """Return the headline answer, and a list of further findings.

    If a survival study has a main input, its hazard ratio is the answer, and the curves give a further finding.
    """
    main = terms.design.main_input
    roster = terms.names.sites
    if terms.coefficients and main is not None:
        effect = _describe_main_effect(terms, main)
        other_findings = [curves.answer()] if curves else []
        return qualify_answer(effect, terms.estimates.missing, roster), other_findings
    if curves:
        return curves.answer(), []
    if terms.coefficients:
        return qualify_answer(_count_associations(terms), terms.estimates.missing, roster), []
    return None, []


def _describe_adjustment(terms: TermTable, inputs: int = 0) -> str:
    """Return the end of an answer, which states the adjustment for site and for `inputs` other inputs."""
    others = count(inputs, "other input")
    adjusted = f", adjusted for {others}" if inputs else ""
    if len(terms.names.sites) < 2:
        return f"{adjusted}."
    if terms.design.sites:  # each site has its own intercept
        if inputs:
            return f", adjusted for site and {others}."
        return ", adjusted for site."
    if terms.is_stratified:
        return f"{adjusted}, stratified by site."
    return f"{adjusted}, not adjusted for site."


def _describe_no_estimate(terms: TermTable, subject: str) -> Answer:
    """Return the answer when every effect is withheld. It opens with its key phrase."""
    return Answer("", f"No {terms.measure} can be given", f" for {subject}.")


def _count_associations(terms: TermTable) -> Answer:
    """Return the answer of a study without a main input: how many of its effects are statistically significant."""
    no_effect = 1.0 if terms.estimates.ratio else 0.0
    effects = [terms.effect(term) for term in terms.coefficients if not terms.design.is_site_effect(term)]
    reported = [effect for effect in effects if effect is not None]
    outcome = describe_outcome(terms.design.table, terms.names)
    if not reported:
        return _describe_no_estimate(terms, outcome)
    intervals = [effect.ends for effect in reported]
    significant_count = sum(not low <= no_effect <= high for low, high in intervals)
    verb = "has" if significant_count == 1 else "have"
    withheld_remark = ""
    if len(reported) < len(effects):
        withheld_remark = f" ({len(effects) - len(reported)} more withheld)"
    return Answer(
        f"For {outcome}, ",
        f"{significant_count} of {len(reported)} {terms.measure}s",
        f" {verb} a {CI} that excludes {no_effect:g}{withheld_remark}{_describe_adjustment(terms)}",
    )


def _describe_main_effect(terms: TermTable, main: str) -> Answer:
    """Return the answer for the main input: its effect, the range of its levels' effects, or why there is neither."""
    design = terms.design
    names = terms.names
    subject = names.phrase(design.source(main))  # the source of the input "log(age)" is the column "age"
    outcome = describe_outcome(design.table, names)
    pairs = [pair for pair in design.table.regression.interactions if main in pair]
    if pairs:
        partners = [name for pair in pairs for name in pair if name != main]
        others = series([names.phrase(design.source(name)) for name in partners])
        key_phrase = f"has no single {terms.measure}"
        return Answer(f"For {outcome}, {subject} ", key_phrase, f", because the model lets it vary with {others}.")

    effects = {}
    for term in terms.main_effects(main):
        effect = terms.effect(term)
        if effect is not None:
            effects[term] = effect
    if not effects:
        return _describe_no_estimate(terms, subject)

    ending = _describe_adjustment(terms, inputs=len(design.inputs) - 1)
    withheld_count = len(terms.main_effects(main)) - len(effects)
    if withheld_count:
        ending = f", with {count(withheld_count, 'more level')} withheld{ending}"
    terms_by_effect = sorted(effects, key=lambda term: effects[term].value)
    if len(terms_by_effect) > 1:
        lowest, *_, highest = terms_by_effect
        lowest_level = terms.level(lowest[0])  # a term is a tuple of factors, and a main effect has only one
        highest_level = terms.level(highest[0])
        first = f"{terms.format_effect(effects[lowest], CI)} for {lowest_level}"
        last = f"{terms.format_effect(effects[highest])} for {highest_level}"
        before = f"Against {subject} = {terms.reference(main)}, the {terms.measure}s for {outcome} ranged "
        return Answer(before, f"from {first} to {last}", ending)

    (term,) = terms_by_effect
    formatted_effect = terms.format_effect(effects[term], CI)  # such as "1.52 (95% CI …)"
    value, space, interval = formatted_effect.partition(" ")  # a perfect linear fit has no interval
    contrast = _describe_contrast(terms, term, subject)
    if not terms.estimates.ratio:
        unit = names.unit(design.table.target)
        key_phrase = f"differed by {value} {unit}" if unit else f"differed by {value}"
        return Answer(f"{contrast}, the mean of {outcome} ", key_phrase, f"{space}{interval}{ending}")
    quantity = terms.measure.removesuffix(" ratio")
    verb = "were" if quantity == "odds" else "was"
    before = f"{contrast}, the {quantity} of {outcome} {verb} "
    return Answer(before, f"{value} times as high", f" {interval}{ending}")


def _describe_contrast(terms: TermTable, term: Term, subject: str) -> str:
    """Return the phrase that says what is compared, such as "Per 10 years of age"."""
    (factor,) = term
    if factor.is_value:  # a numeric input, and not a level of a category
        return f"{capitalize_first(terms.step(factor.column).words)} of {subject}"  # `words` is like "per 10 years"
    return f"With {subject} = {terms.level(factor)} rather than {terms.reference(factor.column)}"
