"""Propose the `[table]` of a regression from the sites' files. `proposal` explains the terms."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from fedbucket.protocol import shell
from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.table_models.proposals.prediction import DEFAULT_MODEL
from fedbucket.table_models.proposals.schema import with_event
from fedbucket.table_models.regression.planning import file_survey, site_adjustment, time_grid, within_sites
from fedbucket.table_models.regression.planning.drafted_sections import find_unit, propose_site_effects, set_grid
from fedbucket.table_models.regression.planning.empty_levels import drop_missing_levels, warn_of_unused_levels
from fedbucket.table_models.regression.planning.forecast import measure_event_rate
from fedbucket.table_models.regression.planning.references import choose_references
from fedbucket.table_models.regression.planning.sparse_inputs import warn_of_sparse_inputs
from fedbucket.table_models.regression.planning.specification import (
    RegressionSpecification,
    change_section,
    specify_table,
    warn_of_lost_inputs,
)
from fedbucket.tables.blocks.streaming import PooledRows, StoredRows
from fedbucket.tables.schema.codes import find_numeric_codes
from fedbucket.tables.schema.column_options import split_level
from fedbucket.tables.schema.proposal import SchemaProposal, merge_doubts, propose
from fedbucket.tables.schema.sites import Sites

_MAX_LISTED_COLUMNS = 10  # the maximum number of columns that an error lists


@dataclass(frozen=True)
class RegressionProposal(SchemaProposal):
    """A proposal, with the share of the files' rows that have an event."""

    event_rate: float | None = None


def propose_regression(
    sites: Sites,
    target: str | None,
    person: str | None,
    request: RegressionSpecification,
    include: Sequence[str] = (),
    event_level: str | None = None,
    time_unit: str | None = None,
) -> SchemaProposal:
    """Propose a regression from the sites' files. Raises TaskError or SettingsError for unsuitable data or options.

    Args:
        include: inclusion criteria, such as `age >= 18`. Their columns need not be inputs.
        event_level: the level of the target that counts as the event.
        time_unit: the unit of the time column, if the user names it.
    """
    event_column = _find_event_column(sites, request)
    levels = None
    is_grid_given = bool(request.grid)
    if request.time and event_column:
        file_survey.require_numbers(sites, request.time, "times that are numbers from 0 on")
        levels = file_survey.read_event_levels(sites, event_column)
        request = replace(request, grid=request.grid or file_survey.propose_grid(sites, request.time))

    categories = _list_required_categories(sites, request)
    # Start from the columns that a prediction model would get, and adapt them to a regression.
    task = "classification" if event_level or request.family == "binomial" else None
    proposal = propose(sites, event_column or target, DEFAULT_MODEL, person, categories, task)
    content = _adapt_files(sites, proposal.table, request, levels)
    ignored = {name: reason for name, reason in proposal.ignored.items() if name not in content["columns"]}
    person_reason = {proposal.table.person: "identifies a person: leave it out"} if proposal.table.person else {}
    table, unused = specify_table(content, ignored | person_reason, request, include)
    table = drop_missing_levels(table)
    table = with_event(table, event_level)

    rows = PooledRows(sites.sources, table)
    table = _adapt_grid(table, rows, request, is_grid_given, time_unit)
    if request.chooses_references:
        ordered_categories = [name for name in table.features if sites.list_orders(name)]
        table = choose_references(table, rows.sample(), ordered_categories)
    regression_doubts = _find_doubts(sites, table, rows, request)
    table, notices = _adjust_for_site(table, rows.by_site, request)
    if request.private:
        notices += warn_of_sparse_inputs(table, rows.sample(), "excess-noise")
        notices += warn_of_unused_levels(table, rows.sample())
    notices += warn_of_lost_inputs(request, unused)
    schema_doubts = {name: doubt for name, doubt in proposal.doubtful.items() if name in table.columns}
    return replace(
        RegressionProposal(**vars(proposal), event_rate=measure_event_rate(table, rows)),
        table=table,
        notices=notices,
        ignored=ignored | unused,
        # `rare` lists the target's classes that were left out. Only a binomial model keeps the proposed classes.
        rare=proposal.rare if table.family == "binomial" else (),
        rare_levels={name: rare for name, rare in proposal.rare_levels.items() if name in table.columns},
        doubtful=merge_doubts(schema_doubts, regression_doubts),
    )


def _find_event_column(sites: Sites, request: RegressionSpecification) -> str | None:
    """Return a survival model's event column. Raise RequestError if a file lacks it, the time or the exposure."""
    event_column = None
    if request.event:  # such as "died=yes"
        event_column, _ = split_level(request.event, sites.names)
    for field, name in {"time": request.time, "event": event_column, "exposure": request.exposure}.items():
        if name and name not in sites.names:
            columns = ", ".join(sites.names[:_MAX_LISTED_COLUMNS])
            raise RequestError(field, f"expected a column of every table, got {name!r}: {columns}")
    return event_column


def _list_required_categories(sites: Sites, request: RegressionSpecification) -> list[str]:
    """Return the columns that must be categorical, because they have a reference level or define the groups."""
    categories = []
    for reference in request.references:
        column, _ = split_level(reference, sites.names)
        categories.append(column)
    if request.group:
        categories.append(request.group)
    return categories


def _find_doubts(sites: Sites, table: Table, rows: PooledRows, request: RegressionSpecification) -> dict[str, str]:
    """Return a remark on each column that the user should check."""
    doubtful = merge_doubts(_describe_codes(sites, table), file_survey.describe_incomplete_rows(table, rows))
    # Check the time, exposure and count columns here. The generic `propose` may have ignored them without a check.
    for name in table.non_negative:
        for doubt in sites.list_time_doubts(name):
            doubtful = merge_doubts(doubtful, {name: doubt})
    if request.private:
        doubtful = merge_doubts(doubtful, file_survey.describe_loose_bounds(table, rows))
    return doubtful


def _adjust_for_site(
    table: Table, rows_by_site: list[StoredRows], request: RegressionSpecification
) -> tuple[Table, list[Notice]]:
    """Return the table with the default site effects, and any warning.

    An input can be *inseparable* from site, for example because it is constant within sites. It then gets no estimate.
    The site effects stay, because without them the sites would confound all other estimates.
    """
    is_stratified = table.survival is not None and not request.private  # Cox's model
    is_adjusted = request.site_effects is not False or is_stratified
    inseparable = site_adjustment.find_inseparable_inputs(table, rows_by_site)
    # Without noise or a penalty, the fit itself finds the very terms that are inseparable.
    is_found_by_fit = is_adjusted and not request.private and not request.ridge
    site_level = set() if is_found_by_fit else set(inseparable)
    if table.survival and site_adjustment.has_site_level_groups(table, rows_by_site):
        site_level.add(str(table.survival.group))
    nearly_site_level = within_sites.find_nearly_site_level(table, rows_by_site) - site_level
    table = change_section(table, site_level=sorted(site_level), nearly_site_level=sorted(nearly_site_level))
    if not is_adjusted and not table.has_only_curves:
        inseparable = sorted({*inseparable, *nearly_site_level})
    notices = [site_adjustment.warn_of_inseparable(inseparable, is_adjusted)] if inseparable else []
    return propose_site_effects(table, request), notices


def _adapt_grid(
    table: Table, rows: PooledRows, request: RegressionSpecification, is_grid_given: bool, unit: str | None
) -> Table:
    """Return the table with a time grid that suits the rows.

    `request.grid` is the user's grid if `is_grid_given`, and otherwise a first proposal from all rows of the files,
    whatever the inclusion criteria. A private study gets a coarse grid, unless `request.steps` is set.
    """
    if table.survival is None:
        return table
    longest_by_part = [np.nanmax(part.values[table.survival.time], initial=0.0) for part in rows]
    time_grid.check_horizon(np.array(longest_by_part), request.horizon)
    grid = request.grid
    if not is_grid_given:
        unit = find_unit(table, unit)
        if request.private and not request.steps:
            grid = time_grid.choose_coarse_grid(table, rows, unit, request.horizon)
        else:
            grid = time_grid.choose_grid(table, rows.sample(), unit, request.steps, request.horizon)
    return set_grid(table, grid, request, is_grid_given=is_grid_given)


def _adapt_files(
    sites: Sites, proposed: Table, request: RegressionSpecification, event_levels: list[str] | None
) -> dict[str, Any]:
    """Return the content of `proposed`, a table for a prediction model, with its columns adapted to a regression.

    Args:
        event_levels: the two levels of a survival model's target.
    """
    content = proposed.model_dump(mode="json")
    target = proposed.target
    columns = content["columns"]
    time_and_exposure = {name for name in (request.time, request.exposure) if name and name != target}
    for name, column in columns.items():
        column.pop("missing", None)  # proposed for a prediction; a regression leaves out rows with missing values
        # A 0/1 column with a rare value is proposed as a number. Fix its centre and scale, which a private study
        # would otherwise have to estimate in extra rounds.
        if column["kind"] == "numeric" and name != target and file_survey.is_flag(sites, name):
            column |= {"centre": 0, "scale": 1}
    columns |= {name: sites.describe_number(name) for name in time_and_exposure}
    content["ignore"] = [name for name in proposed.ignore if name not in time_and_exposure]

    family = request.choose_family(has_classes=bool(proposed.classes))
    if family == "binomial" and len(proposed.classes) > 2:
        file_survey.require_one_coding(sites, target, "target")
        if request.family is None and event_levels is None and all(map(str.isdigit, proposed.classes)):
            raise RequestError(
                "family",
                f"is missing: {target!r} has {len(proposed.classes)} different integers. Choose poisson for a count, "
                "or gaussian for another number. If only two are answers, list the others as missing codes",
                related=["missing"],
            )
    if event_levels is not None:
        columns[target] = {"kind": "category", "levels": event_levels}
    elif family != "binomial":
        if family == "poisson":
            file_survey.require_numbers(sites, target, "counts from 0 on")
        else:
            file_survey.require_numbers(sites, target, "numbers", lowest=-math.inf)
        if request.exposure:
            file_survey.require_numbers(sites, request.exposure, "exposures that are numbers from 0 on")
        content["task"] = "regression"
        columns[target] = sites.describe_number(target)
    return content


def _describe_codes(sites: Sites, table: Table) -> dict[str, str]:
    """Return a remark on each numeric input whose values may really be the codes of a category."""
    remarks = {}
    for name, code in find_numeric_codes(sites, table).items():
        option = shell.quote(f"{name}={code}")
        remarks[name] = f"is read as a quantity, but may hold codes: if so, pass --reference {option}"
    for name, values in file_survey.find_possible_codes(sites, table).items():
        option = shell.quote(f"{name}={values[0]:.0f}")
        remarks[name] = f"has {len(values)} values and gets one slope: if they are codes, pass --reference {option}"
    # A reference level would not repair codes that differ between the files.
    return {name: remark for name, remark in remarks.items() if not sites.describe_other_coding(name)}
