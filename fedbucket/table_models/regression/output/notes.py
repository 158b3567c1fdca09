"""The notes below a regression's results: warnings first, then how the rows and terms were treated.

An *exact* fit is one without differential privacy. A *version* is the setting in `[table.glm]` or `[table.survival]`
that selects the fitting method.
"""

import math
from collections.abc import Iterator

import numpy as np

from fedbucket.learners.results.flow import CHANGED_ROWS
from fedbucket.learners.results.partial import describe_missing
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.statement import EXACT_SUMS
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.settings.tables.regression import needs_site_penalty
from fedbucket.table_models.regression.coefficients import WARNING, WEIGHTED_ROWS, format_first_names
from fedbucket.table_models.regression.leverage import corrects_leverage
from fedbucket.table_models.regression.life_table import LifeTable
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.output.extreme_sites import warn_of_extreme_sites
from fedbucket.table_models.regression.planning.empty_levels import warn_of_missing_levels
from fedbucket.table_models.regression.private_fit.clipped import counts_disagree
from fedbucket.table_models.regression.private_fit.long_tails import IGNORED_TAIL, ignores_tail
from fedbucket.table_models.regression.status import FitStatus, Withheld
from fedbucket.table_models.sums.row_flow import read_flow

METHOD_NAMES = {  # by family: the usual name, and what is estimated
    "binomial": ("Logistic regression", "odds ratios"),
    "poisson": ("Poisson regression", "rate ratios"),
    "gaussian": ("Linear regression", "mean differences"),
    None: ("Survival analysis", "curves and hazard ratios"),
}
SITE_DISCLOSURE = Notice(
    "site-effects",
    "Each site gets its own intercept.",
    "This reveals each site's size, outcome rate and input means, even under secure aggregation. Every holder of the "
    "model learns each site's rate.",
    "A study created with `new --no-site-effects` avoids this.",
)
SITE_LEVEL = (
    "it cannot be separated from site, so its precision depends on the number of sites. An interval or p value that "
    "counts rows would be far too confident"
)
ASSUMES_VARIATION = "Intervals assume that an input varies within sites, not between them."
_UNPENALISED_SITES = Notice(
    "narrow-intervals",
    "The intervals may be too narrow.",
    "The noise hides the effects of several sites, and this study's method lets such effects distort the others.",
    "Run a new study, which gets today's method.",
)
_MANY_HIDDEN_SITES = 3
_DISPERSION_THRESHOLD = 1.2  # at this dispersion, standard errors are about 10 % too small


def describe_own_fits(table: Table) -> Notice:
    """Return the notice to show before per-site estimates are approved."""
    curves = ""
    if table.survival:
        curves = ", and its events in each step of the curves"
    return Notice(
        "per-site",
        "Results are per site: every party sees each site's own estimate, without noise or secure aggregation.",
        f"The model file has each site's whole fit: its size, outcome rate, input means and coefficients{curves}.",
    )


def list_warnings(model: RegressionModel) -> Iterator[Notice]:
    """Yield a warning for each reason why the estimates or their intervals may mislead."""
    section = model.table.regression
    if model.is_noised and section.version == 1:
        yield WEIGHTED_ROWS
    elif model.is_noised and ignores_tail(model.table):
        yield IGNORED_TAIL
    if _may_have_runaway_sites(model):
        yield _UNPENALISED_SITES
    yield from _describe_missing_sites(model)
    has_all_sites = model.attendance.outcomes is None and model.attendance.rows is None
    if model.is_noised and has_all_sites and counts_disagree(model.table, model.state):
        yield from _warn_of_disagreeing_counts(model)
    if model.hidden_ranges:
        yield Notice(
            "doubtful-column",
            f"The noise hides the range of {format_first_names(model.hidden_ranges)}.",
            "Too few values are neither 0 nor missing, so predictions cannot check their size.",
            "Give such a column a range in the study's settings, or leave it out.",
        )
    yield from warn_of_missing_levels(model.table)
    yield from warn_of_extreme_sites(model)
    yield from _warn_of_short_follow_up(model)
    has_robust_errors = model.is_noised or section.robust or model.table.person  # clustered errors are robust too
    if model.table.family == "poisson" and not has_robust_errors:
        yield from _warn_of_overdispersion(model)


def _may_have_runaway_sites(model: RegressionModel) -> bool:
    """Return whether a fit without `site_penalty` gives intervals, although the noise hides several sites' effects."""
    section = model.table.regression
    lacks_penalty = not section.site_penalty and needs_site_penalty(section.model_dump(), model.is_noised)
    if not lacks_penalty or model.status != FitStatus.CONVERGED:
        return False
    is_given = np.array(model.withheld) == Withheld.GIVEN
    is_site_effect = np.array([model.design.is_site_effect(term) for term in model.design.terms])
    hidden_sites = np.count_nonzero(is_site_effect & ~is_given)
    return bool(hidden_sites >= _MANY_HIDDEN_SITES and is_given.any())


def _warn_of_short_follow_up(model: RegressionModel) -> Iterator[Notice]:
    survival = model.table.survival
    if survival is None:
        return
    life_table = LifeTable(model.table)
    shortened = life_table.find_omitted_ends(model.state)
    if shortened:
        subject = f" with {survival.group} = {format_first_names(shortened)}" if survival.group else ""
        yield Notice(
            "withheld",
            f"Survival{subject} is not given at {survival.time} = {survival.grid[-1]:g}.",
            "So many rows are censored in the step before that follow-up may end earlier.",
            "If it does reach that time, a study with that horizon keeps the point.",
        )
    for group, time in life_table.find_doubtful_ends(model.state).items():
        subject = f" with {survival.group} = {group!r}" if survival.group else ""
        yield Notice(
            "doubtful-column",
            f"Follow-up{subject} may end before {survival.time} = {time:g}.",
            "Many rows are censored in the step before. Unless others reach that time, its survival is extrapolated.",
            "Compare that time with the follow-up that the sites' protocols plan.",
        )


def _warn_of_overdispersion(model: RegressionModel) -> Iterator[Notice]:
    """Warn of the dispersion in a study without robust errors: an earlier release's, or one that has declined them."""
    remedy = "Repeat the study: a new one has robust errors, unless it sets robust = false."
    if model.table.regression.version == 1:
        yield Notice(
            "narrow-intervals",
            "This study did not measure dispersion.",
            "Counts often vary more than a Poisson model assumes, so the standard errors may be too small.",
            remedy,
        )
        return

    goodness = model.goodness
    if goodness is None or goodness.dispersion is None:
        return
    dispersion = goodness.dispersion
    if dispersion > _DISPERSION_THRESHOLD:
        yield Notice(
            "narrow-intervals",
            f"The counts are overdispersed (dispersion {dispersion:.3g}, where a Poisson model assumes 1).",
            f"Standard errors should be about {math.sqrt(dispersion):.2g} times as large, and p-values are too small.",
            remedy,
        )
    if Withheld.NOT_ESTIMABLE in model.withheld:
        # A site's intercept has no estimate, as happens if the site has no events. Its rows then add nothing to
        # Pearson's χ², but they count as degrees of freedom.
        yield Notice(
            "narrow-intervals",
            "The dispersion may be understated, because a site has no events.",
            "If the other sites' counts vary more than a Poisson model assumes, the standard errors are too small.",
            remedy,
        )


def _describe_missing_sites(model: RegressionModel) -> Iterator[Notice]:
    """Name the figures whose one round lacked a site. The absence itself has a warning, unless sites were sampled."""
    attendance = model.attendance
    if not model.fitted_rounds:
        return
    missing = attendance.outcomes or attendance.rows
    if model.table.family != "gaussian":  # a linear regression has no events to count
        if model.was_not_counted:
            yield Notice("void-round", "The count of outcomes is withheld, because its round was void.")
        elif missing:
            reason = f"it was made {describe_missing(missing)}"
            yield Notice("counting", f"The count of outcomes is withheld, because {reason}.")
    if attendance.curves and model.tensors.curve_counts.any():
        yield Notice("counting", f"The survival curves were estimated {describe_missing(attendance.curves)}.")


def _warn_of_disagreeing_counts(model: RegressionModel) -> Iterator[Notice]:
    """Warn that the outcome was counted on a different number of rows or persons than the model was fitted on."""
    if not model.table.person:
        yield CHANGED_ROWS
    elif model.table.family != "gaussian":  # a linear regression has no events to count
        persons = max(0, round(float(model.tensors.counts.rows), ndigits=-1))  # to the nearest ten
        yield Notice(
            "outcome-count",
            f"The outcome was counted in the equivalent of about {persons:,.0f} persons, "
            "but the model was fitted on a different number.",
            "Some persons have incomplete rows, or a table was refreshed.",
            "Do not divide that count by the persons in the fit.",
        )


def list_notes(model: RegressionModel) -> Iterator[str]:
    """Yield the warnings and the notes, as sentences."""
    for notice in list_warnings(model):
        yield str(notice) if notice.severity == "note" else f"{WARNING}{notice}"
    if not model.table.has_only_curves:
        yield from _describe_terms(model)
        yield from _describe_sites(model)
    if model.is_noised:
        yield from _describe_private(model)
    else:
        yield from _describe_exact(model)


def _describe_terms(model: RegressionModel) -> Iterator[str]:
    """Yield the notes on reference levels, missing values, logarithms, agreed ranges and the ridge penalty."""
    table = model.table
    design = model.design
    categories = {name: column for name, column in design.inputs.items() if isinstance(column, Category)}
    references = []
    for name, column in categories.items():
        level = column.levels[design.reference_of(name)]
        references.append(f"{name}: {column.describe_level(level)}")
    if references:
        yield f"Reference levels: {'; '.join(references)}."
    yield from _describe_missing(model)
    # An input is either a column of the table, or its logarithm with a name such as "log(age)".
    log_inputs = [name for name in design.inputs if name not in table.columns]
    log_columns = [design.source(name) for name in log_inputs]
    if log_columns:
        yield f"Logarithms are natural. Rows with 0 or less in {format_first_names(log_columns)} are left out."
    clipped = [name for name, column in table.columns.items() if getattr(column, "range", None)]
    if clipped:
        yield f"Values outside the agreed range count as its nearer end, in {format_first_names(clipped)}."
    if table.regression.ridge:
        yield f"A ridge penalty of {table.regression.ridge:g} shrinks the estimates; the intervals ignore that bias."


def _describe_missing(model: RegressionModel) -> Iterator[str]:
    """Yield the note on rows with missing values, and a note on each input that keeps such rows."""
    note = "Missing values: rows with no outcome, a missing input or an unlisted category are left out"
    if model.is_noised:
        yield f"{note}."
    else:
        flow = read_flow(model.state)  # the counts of used and left-out rows; None if the study has not counted them
        if flow:
            rows = flow["without_outcome"].value + flow["incomplete"].value
            yield f"{note} ({rows:.0f} rows)."
        else:
            yield f"{note} ({model.tensors.counts.incomplete:.0f} rows), and more may lack the outcome."

    inputs = model.design.inputs.items()
    with_empty_level = [name for name, column in inputs if "" in getattr(column, "levels", ())]
    if with_empty_level:
        yield f"As an exception, an empty cell is a level of its own in {format_first_names(with_empty_level)}."
    for (name, column), centre in zip(model.design.numbers.items(), model.tensors.centres, strict=True):
        if column.missing == "column":
            yield f"A missing {name} counts as {centre:.6g}, and has a term of its own."
        elif column.missing is not None:
            yield f"A missing {model.design.source(name)} counts as {column.missing:g}."


def _describe_sites(model: RegressionModel) -> Iterator[str]:
    design = model.design
    if design.sites:
        yield f"Each site has an intercept of its own, and is compared with {design.sites[0]}."
    elif model.is_noised or model.table.survival is None:  # an exact Cox model adjusts for site by stratification
        yield "Sites are not adjusted for, so differences between them can confound the estimates."
        yield ASSUMES_VARIATION
    reasons = zip(design.terms, model.withheld, strict=True)
    lacking = [design.name_term(term) for term, reason in reasons if reason == Withheld.NOT_ESTIMABLE]
    if lacking:
        yield (
            f"No estimate exists for {format_first_names(lacking)}: that site or the reference has no rows, no "
            "events or only events. The other coefficients are unaffected."
        )


def _describe_exact(model: RegressionModel) -> Iterator[str]:
    """Yield the notes on an exact fit: its goodness of fit, its standard errors and what its sums disclose."""
    table = model.table
    goodness = model.goodness
    if goodness is not None:
        likelihood_name = "log-likelihood" if table.glm else "log partial likelihood"
        figures = [
            (likelihood_name, goodness.log_likelihood, ".7g"),
            ("deviance", goodness.deviance, ".7g"),
            ("AIC", goodness.aic, ".7g"),
            ("dispersion", goodness.dispersion, ".4g"),
        ]
        text = ", ".join(f"{name} {value:{spec}}" for name, value, spec in figures if value is not None)
        yield f"Fit: {text}."
        lacks_estimates = any(reason != Withheld.GIVEN for reason in model.withheld)  # GIVEN: not withheld
        if table.glm and lacks_estimates:
            yield "These figures count every term as a parameter, including the terms without an estimate."
    if table.person and not table.has_only_curves:
        yield f"Standard errors are clustered by {table.person} ({model.tensors.counts.persons:.0f} persons)."
    elif table.regression.robust:
        estimator = "HC3" if corrects_leverage(table) else "HC0"
        yield f"Standard errors are robust (sandwich, {estimator})."
    if table.person and table.survival:
        yield "The curves' intervals take a person's rows as independent."
    yield EXACT_SUMS


def _describe_private(model: RegressionModel) -> Iterator[str]:
    """Yield the notes on a private fit: how it counts persons, what it assumes and what its intervals include."""
    table = model.table
    # Version 1 weights the rows, so its coefficients can differ from those of an ordinary fit to the pooled rows.
    estimates_pooled_fit = table.regression.version > 1 and not table.has_only_curves
    if table.person and estimates_pooled_fit:
        if table.survival:
            counting_note = "The counts and curves take each person as one row."
        else:
            counting_note = "The counts take each person as one row."
        yield f"Standard errors are clustered by {table.person}. {counting_note}"
    elif table.person:
        yield "Each person has the same weight and counts as one row. Standard errors allow for correlated rows."
    if table.survival and not table.has_only_curves:
        if model.design.sites:
            baseline = "the sites' baseline hazards are proportional"
        else:
            baseline = "all sites share one baseline hazard"
        yield f"Follow-up ends at {table.survival.grid[-1]:g}, and {baseline}."
    if estimates_pooled_fit:
        yield (
            "The intervals are robust, and the study estimates the coefficients of a pooled model without noise. A few "
            "extreme rows count less than in that model: take the logarithm of a skewed input, or agree on a range."
        )
    yield "Standard errors and intervals include the privacy noise. The counts are noised."
