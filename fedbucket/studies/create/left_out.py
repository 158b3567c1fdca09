"""Warn of the rows that a study proposed by `fedbucket new --from` would leave out.

In this module, a *loss* is a row that is left out, and not the loss of a model.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from fedbucket.learners.kinds import kind_named
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.table_models.sums.kind import SumKind
from fedbucket.tables.blocks.streaming import stream_rows
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.checks.exclusions import OutcomeLosses, warn_of_many_exclusions
from fedbucket.tables.checks.fitness import describe_negative_amounts
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.schema.proposal import SchemaProposal
from fedbucket.wording import count, join_first_few


def note_left_out_rows(
    proposal: SchemaProposal, sources: Mapping[str, Source], checked: Mapping[str, Checked]
) -> SchemaProposal:
    """Return the proposal with warnings of excluded rows, and with the list of the sites that have no usable row.

    Exclusions are judged over all sites together. Only if that gives no warning is each site judged on its own.

    Raises:
        TaskError: no site has a usable row.
    """
    table = proposal.table
    kind = kind_named(proposal.table.model)
    # Only a model that needs complete rows fills these counters. Otherwise they stay empty, and give no warning.
    pooled_losses = OutcomeLosses(table)
    losses = {client: OutcomeLosses(table) for client in sources}
    empty_sites = [client for client, site in checked.items() if site.trained == 0]  # no training rows
    # An encoder study is skipped, because its usable rows are known only once they are embedded.
    if issubclass(kind, SumKind) and kind.needs_complete_rows and table.encoder is None:
        for client, source in sources.items():
            for rows in stream_rows(source, table):
                usable = kind.usable_rows(table, rows)
                pooled_losses.add(rows, usable)
                losses[client].add(rows, usable)
        empty_sites = [client for client, site in losses.items() if not site.usable]
    if len(empty_sites) == len(sources):
        files = ", ".join(str(source) for source in sources.values())
        raise TaskError(f"{files}: expected {_describe_usable_rows(table)}, got none to train on")

    notices = [*pooled_losses.warn(), *warn_of_many_exclusions(table, list(checked.values()), pooled_losses.lost)]
    if not notices:  # the total can hide one site's large loss
        for client, site_losses in losses.items():
            where = f" at {client}"
            notices += [
                *site_losses.warn(where),
                *warn_of_many_exclusions(table, [checked[client]], site_losses.lost, where),
            ]
    notices += _warn_of_targets(proposal, checked, has_warned=bool(notices))
    return replace(proposal, without_rows=empty_sites, notices=(*proposal.notices, *notices))


def _describe_usable_rows(table: Table) -> str:
    if table.is_regression:
        description = f"rows with all inputs and a value in {table.target!r}"
    else:
        description = f"rows with a value in {table.target!r}"
    if table.include:
        description += " that meet the inclusion criteria"
    return description


def _warn_of_targets(proposal: SchemaProposal, checked: Mapping[str, Checked], has_warned: bool) -> Iterator[Notice]:
    """Warn of rows without a usable target or exposure, however few, and of unexpected negative targets.

    The exposure of a rate model is the quantity by which the target is divided, such as the time at risk.

    Args:
        has_warned: whether another notice already warns of excluded rows. Missing targets alone then add no warning.
    """
    table = proposal.table
    unusable_rows = sum(site.without_target for site in checked.values())
    if unusable_rows and proposal.rare:  # classes so rare that their names could identify persons
        classes = join_first_few([repr(level) for level in proposal.rare])
        sentence = (
            f"The study leaves out {count(unusable_rows, 'row')} whose {table.target!r} is missing or rare ({classes})."
        )
        yield Notice("rows-left-out", sentence, remedy="To keep rare classes, merge them.")
    elif unusable_rows and not has_warned:
        needed = " or ".join(repr(name) for name in (table.outcome, table.person) if name)
        yield Notice("rows-left-out", f"The study leaves out {count(unusable_rows, 'row')} without a usable {needed}.")
    excluded_rows = sum(site.excluded for site in checked.values())
    if excluded_rows and table.exposure_column is not None:
        has_other_criteria = len(table.include) > 1  # `include` already has the criterion of a positive exposure
        others = ", or outside the criteria" if has_other_criteria else ""
        rows = count(excluded_rows, "row")
        sentence = f"The study leaves out {rows} without a usable {table.exposure_column!r}{others}."
        yield Notice("rows-left-out", sentence, "An exposure must be positive.")
    # `site.columns` is empty if the site's file lacks an agreed column.
    negative_targets = sum(site.columns[table.target].negative for site in checked.values() if site.columns)
    for note in describe_negative_amounts(table, negative_targets):
        yield Notice("data-doubt", note)
