"""Present each site's own estimate of the main input's effect as a forest plot, with a random-effects summary.

The *main input* is the input of primary interest. The *joint model* is the study's fit to the rows of all sites. An
effect is shown *per step* of its input, such as an odds ratio per 10 years.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

from fedbucket.learners.results.exhibits import CI, Mark, Row, Table
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.pooling import Pooled, pool
from fedbucket.learners.results.rounding import NOT_GIVEN, format_count, format_percent
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.protocol.notices import Notice
from fedbucket.table_models.regression.coefficients import SiteEstimate, format_first_names
from fedbucket.table_models.regression.design import Term
from fedbucket.table_models.regression.output.term_table import TermTable
from fedbucket.wording import capitalize_first

_NOTES = (
    "Each site's estimate is from the same model, fitted to its own rows. The random-effects summary allows the true "
    "effect to differ between sites, and the joint model does not.",
    "The summary's interval can be too narrow if one site dominates, or if many sites have few events each.",
    "I² is the share of the variation between sites that chance does not explain. With few sites it is uncertain.",
)


@dataclass(frozen=True)
class SiteForest:
    """Presents a study's per-site estimates. If the study has none, every method yields nothing."""

    terms: TermTable

    @cached_property
    def by_term(self) -> dict[Term, list[SiteEstimate]]:
        """The sites' estimates of each term of the main input."""
        design = self.terms.design
        estimates = self.terms.estimates.by_site
        if not design.main_input or not estimates:
            return {}
        by_term: dict[Term, list[SiteEstimate]] = {}
        for factor in design.factors_of(design.main_input):
            term = (factor,)  # a term is a product of factors, and a main effect has only one
            by_term[term] = [estimate for estimate in estimates if estimate.term == design.name_term(term)]
        return by_term

    @cached_property
    def summaries(self) -> dict[Term, Pooled]:
        """The random-effects summary of each term that at least two sites could estimate, on the link scale."""
        summaries = {}
        for term, sites in self.by_term.items():
            estimates = [estimate for estimate in map(_to_estimate, sites) if estimate is not None]
            summary = pool(estimates, scale="identity")  # coefficients are already on the link scale
            if summary is not None:
                summaries[term] = summary
        return summaries

    def list_tables(self) -> Iterator[Table]:
        """Yield the forest plot."""
        if self.by_term:
            measure = capitalize_first(self.terms.measure)
            head = ("Site", f"{measure} ({CI})", capitalize_first(self.terms.names.nouns))
            rows: list[Row] = []
            for term in self.by_term:
                rows.extend(self._list_rows(term))
            yield Table("by-site", f"{measure}s by site", head, tuple(rows), _NOTES, self.terms.axis)

    def describe(self) -> Iterator[str]:
        """Yield the summary as a sentence, if the main input has a single term."""
        if len(self.by_term) == 1 and self.summaries:
            term, summary = next(iter(self.summaries.items()))
            effect = self.terms.format_effect(self.terms.per_step(term, summary.mean))
            heterogeneity = format_percent(summary.i_squared)
            condition = self.terms.state_condition(term)
            yield f"Random-effects summary of {summary.sites} sites{condition}: {effect}, I² = {heterogeneity}."

    def list_notices(self) -> Iterator[Notice]:
        """Yield a warning that names the sites without an estimate, if there are any."""
        unfitted = {}
        for estimate in self.terms.estimates.by_site:
            if estimate.problem:
                unfitted[estimate.site] = f"{estimate.site} ({estimate.problem})"
        if unfitted:
            warning = f"There is no per-site estimate for {format_first_names(list(unfitted.values()))}."
            yield Notice("withheld", warning, "The random-effects summary leaves such sites out.")

    def list_data(self) -> Iterator[DataTable]:
        """Yield the unrounded summaries, as coefficients per unit (such as log odds ratios)."""
        columns = ["term", "estimate", "low", "high", "tau_squared", "i_squared", "sites"]
        rows = []
        for term, summary in self.summaries.items():
            name = self.terms.design.name_term(term)
            low, high = summary.mean.ends
            rows.append([name, summary.mean.value, low, high, summary.tau_squared, summary.i_squared, summary.sites])
        if rows:
            yield DataTable("random-effects", columns, rows)

    def _list_rows(self, term: Term) -> Iterator[Row]:
        """Yield a term's heading, a row per site, the random-effects summary and the joint model's estimate."""
        yield Row(self.terms.name_main_effect(term))
        for site in self.by_term[term]:
            estimate = _to_estimate(site)
            size = _format_exact_count(site.rows)
            if estimate is None:
                yield Row(site.site, (f"not fitted: {site.problem}", size), is_indented=True)
            else:
                yield self._make_row(site.site, self.terms.per_step(term, estimate), size)

        summary = self.summaries.get(term)
        if summary is not None:
            label = f"Random effects, I² = {format_percent(summary.i_squared)}"
            row = self._make_row(label, self.terms.per_step(term, summary.mean), size="")
            yield replace(row, is_strong=True)

        joint = None
        if term in self.terms.coefficients:
            joint = self.terms.effect(term)  # None if its interval is withheld
        if joint is not None:
            yield self._make_row("Joint model", joint, _format_exact_count(self.terms.estimates.rows))

    def _make_row(self, label: str, effect: Estimate, size: str) -> Row:
        return Row(label, (self.terms.format_effect(effect), size), Mark(effect.value, *effect.ends), is_indented=True)


def _format_exact_count(count: float | None) -> str:
    if count is None:  # the site did not answer
        return NOT_GIVEN
    return format_count(estimate_from_sd(count, 0.0))


def _to_estimate(site: SiteEstimate) -> Estimate | None:
    if site.estimate is None or site.standard_error is None:
        return None
    return estimate_from_sd(site.estimate, site.standard_error)
