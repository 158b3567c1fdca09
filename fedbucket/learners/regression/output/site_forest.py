"""The sites' own estimates of the main input as a forest plot, with their random-effects summary."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from fedbucket.learners.prediction.coefficients import SiteEstimate, list_some
from fedbucket.learners.regression.design import Term
from fedbucket.learners.regression.output.term_table import TermTable
from fedbucket.learners.results.exhibits import CI, Mark, Row, Table
from fedbucket.learners.results.intervals import Estimate, around
from fedbucket.learners.results.pooling import Pooled, pool
from fedbucket.learners.results.rounding import NOT_GIVEN, format_count, format_percent
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.protocol.notices import Notice
from fedbucket.wording import sentence

_NOTES = (
    "Each site's estimate is from the same model, fitted to its own rows. The random-effects summary allows the true "
    "effect to differ between sites, and the joint model does not.",
    "The summary's interval can be too narrow if one site dominates, or if many sites have few events each.",
    "I² is the share of the variation between sites that chance does not explain. With few sites it is uncertain.",
)


@dataclass(frozen=True)
class SiteForest:
    """The per-site results of a study. Without any, its methods yield nothing."""

    terms: TermTable

    @cached_property
    def by_term(self) -> dict[Term, list[SiteEstimate]]:
        """The sites' estimates of each term of the main input."""
        design = self.terms.design
        estimates = self.terms.estimates.by_site
        if design.main_input and estimates:
            factors = design.factors_of(design.main_input)
        else:
            factors = []
        return {(each,): [own for own in estimates if own.term == design.name_term((each,))] for each in factors}

    @cached_property
    def summaries(self) -> dict[Term, Pooled]:
        """On the scale of the link, for the terms that two sites or more could estimate."""
        pooled = {term: pool([*filter(None, map(_read, own))], "identity") for term, own in self.by_term.items()}
        return {term: summary for term, summary in pooled.items() if summary is not None}

    def list_tables(self) -> Iterator[Table]:
        """Yield the forest plot."""
        if self.by_term:
            measure = sentence(self.terms.measure)
            head = ("Site", f"{measure} ({CI})", sentence(self.terms.names.nouns))
            rows = tuple(row for term in self.by_term for row in self._list_rows(term))
            yield Table("by-site", f"{measure}s by site", head, rows, _NOTES, self.terms.axis)

    def describe(self) -> Iterator[str]:
        """Yield the summary as a sentence, if the main input has a single term."""
        if len(self.by_term) == len(self.summaries) == 1:
            ((term, summary),) = self.summaries.items()
            effect = self.terms.format_effect(self.terms.per_step(term, summary.mean))
            heterogeneity = format_percent(summary.i_squared)
            yield f"Random-effects summary of {summary.sites} sites: {effect}, I² = {heterogeneity}."

    def list_notices(self) -> Iterator[Notice]:
        """Yield which sites have no estimate."""
        unfitted = {each.site: f"{each.site} ({each.problem})" for each in self.terms.estimates.by_site if each.problem}
        if unfitted:
            lacking = f"There is no per-site estimate for {list_some(list(unfitted.values()))}."
            yield Notice("withheld", lacking, "The random-effects summary leaves such sites out.")

    def list_data(self) -> Iterator[DataTable]:
        """Yield the summaries with every digit, per unit and on the scale of the link."""
        columns = ["term", "estimate", "low", "high", "tau_squared", "i_squared", "sites"]
        name = self.terms.design.name_term
        if self.summaries:
            yield DataTable(
                "random-effects",
                columns,
                [
                    [name(term), each.mean.value, *each.mean.ends, each.tau_squared, each.i_squared, each.sites]
                    for term, each in self.summaries.items()
                ],
            )

    def _list_rows(self, term: Term) -> Iterator[Row]:
        yield Row(self.terms.name_factor(term[0]))
        for site in self.by_term[term]:
            estimate = _read(site)
            if site.rows is None:
                size = NOT_GIVEN
            else:
                size = format_count(around(site.rows, 0.0))
            if estimate is None:
                yield Row(site.site, (f"not fitted: {site.problem}", size), is_indented=True)
            else:
                yield self._make_row(site.site, self.terms.per_step(term, estimate), size)
        summary = self.summaries.get(term)
        if summary is not None:
            label = f"Random effects, I² = {format_percent(summary.i_squared)}"
            yield replace(self._make_row(label, self.terms.per_step(term, summary.mean), ""), is_strong=True)
        joint = None
        if term in self.terms.coefficients:
            joint = self.terms.effect(term)
        if joint is not None:
            yield self._make_row("Joint model", joint, format_count(around(self.terms.estimates.rows, 0.0)))

    def _make_row(self, label: str, effect: Estimate, size: str) -> Row:
        return Row(label, (self.terms.format_effect(effect), size), Mark(effect.value, *effect.ends), is_indented=True)


def _read(site: SiteEstimate) -> Estimate | None:
    if site.estimate is None or site.standard_error is None:
        return None
    return around(site.estimate, site.standard_error)
