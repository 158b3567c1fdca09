"""Write the sentences about a regression for a report's methods paragraph, from its settings and estimates."""

from collections.abc import Iterator

from fedbucket.learners.results.names import Names
from fedbucket.protocol.settings import Category, FederationSettings, Table
from fedbucket.table_models.regression.coefficients import Estimates
from fedbucket.table_models.regression.design import Design
from fedbucket.wording import format_compact, series

_FAMILIES = {"binomial": "logistic", "poisson": "Poisson", "gaussian": "linear"}


def describe_outcome(table: Table, names: Names) -> str:
    """Return the modelled outcome as a phrase: "readmitted = yes", or the label of a numeric target."""
    if table.classes:
        return names.condition(table.target, table.positive_class)
    return names.phrase(table.target)


def describe_methods(settings: FederationSettings, estimates: Estimates) -> Iterator[str]:
    """Yield the sentences on the curves, the model, missing values and the intervals, as far as the study has them."""
    table = settings.table
    names = Names(settings)
    is_private = settings.uses_dp
    assert table is not None, "a regression has a schema"
    if estimates.curves:
        yield _describe_curves(table, names, is_private)
    if table.has_only_curves:
        return
    design = Design(table)
    failure = " The fit gave no estimates." if estimates.problem else ""
    yield _describe_model(design, names, is_private) + failure
    yield from _describe_missing(design, names)
    if table.regression.ridge:
        yield f"A ridge penalty of {table.regression.ridge:g} shrank the estimates, and the intervals ignore that bias."
    has_intervals = any(coefficient.low is not None for coefficient in estimates.coefficients)
    if is_private:
        if table.regression.version == 1:  # the older method of a private fit
            yield "Records were weighted by their inputs, to bound their influence."
        else:
            yield "The scores of extreme records were clipped, to bound their influence."
        if table.regression.site_penalty and design.sites:
            correction = ", and we corrected for its bias" if has_intervals else ""
            yield f"A penalty drew the intercepts of small sites towards the mean{correction}."
    if has_intervals:
        yield _describe_intervals(table, is_private)
    site_level = [names.phrase(name) for name in design.list_site_level(is_private) if name in table.features]
    if site_level:
        yield f"We give no interval or p value for {series(site_level)}, which could not be separated from site."
    if any(site.estimate is not None for site in estimates.by_site):
        yield (
            "We also fitted the model at each site alone, and pooled the estimates of the main input by the "
            "random-effects method of DerSimonian and Laird, with a modified Hartung-Knapp interval."
        )


def _describe_curves(table: Table, names: Names, is_private: bool) -> str:
    """Return the sentence on how the survival curves and their intervals were estimated."""
    assert table.survival is not None, "only a survival model has curves"
    survival = table.survival
    grouping = f", by {names.phrase(survival.group)}" if survival.group else ""
    unit = names.unit(survival.time) or f"in the unit of {names.phrase(survival.time)}"
    end = f"{format_compact(survival.grid[-1])} {unit}"
    if is_private:
        bands = "pointwise confidence intervals that include the privacy noise"
    elif table.person:
        bands = "pointwise confidence intervals from Greenwood's formula, taking a person's rows as independent"
    else:
        bands = "pointwise confidence intervals from Greenwood's formula"
    if not is_private:
        bands += ", widened to a binomial lower limit where events or survivors were few"
    return (
        f"We estimated unadjusted survival without {describe_outcome(table, names)} by the life-table method"
        f"{grouping}, in {len(survival.grid)} intervals up to {end}, with {bands}."
    )


def _describe_model(design: Design, names: Names, is_private: bool) -> str:
    """Return the sentence that names the model, its terms and its adjustment for site."""
    table = design.table

    def name_input(name: str) -> str:
        source = names.phrase(design.source(name))
        if name in table.columns:
            return source
        return f"the logarithm of {source}"  # the only kind of input that is not itself a column

    terms = [name_input(name) for name in design.inputs]
    for first, second in table.regression.interactions:
        terms.append(f"the interaction of {name_input(first)} with {name_input(second)}")

    if design.sites:  # the sites that have their own intercept
        sites = "an intercept for each site"
    else:
        sites = "no adjustment for site"
    if table.survival is None:
        offset = f" per {names.phrase(table.exposure)}" if table.exposure else ""
        model = f"a {_FAMILIES[str(table.family)]} regression of {describe_outcome(table, names)}{offset}"
        return f"We fitted {model} on {series(terms)}, with {sites}."
    if is_private:
        return (
            "We fitted a proportional hazards model with a baseline hazard that is constant in each grid interval, "
            f"censored at the grid's end, on {series(terms)}, with {sites}."
        )
    return (
        f"We fitted a Cox model, with {table.survival.ties.title()}'s method for ties and all follow-up, "
        f"on {series(terms)}, with a baseline hazard for each site (stratified by site)."
    )


def _describe_missing(design: Design, names: Names) -> Iterator[str]:
    for name, column in design.inputs.items():
        label = names.phrase(design.source(name))
        if isinstance(column, Category):
            if "" in column.levels:
                yield f"An empty value of {label} was a level of its own."
        elif column.missing == "column":  # missing values get an indicator column
            yield f"A missing value of {label} had a term of its own."
        elif column.missing is not None:
            yield f"A missing value of {label} counted as {column.missing:g}."
        if name not in design.table.columns:  # the input is the logarithm of a column
            yield f"Rows with 0 or less in {label} were excluded."


def _describe_intervals(table: Table, is_private: bool) -> str:
    if table.person:
        errors = "standard errors that are clustered by person"
    elif is_private or table.regression.robust:
        errors = "robust standard errors"
    else:
        errors = "model-based standard errors"
    noise = " and include the privacy noise" if is_private else ""
    independence = "" if table.person else " They treat all rows as independent."
    return f"Wald confidence intervals use {errors}{noise}.{independence}"
