"""Which rows of its files a proposed study would leave out."""

from collections.abc import Mapping
from dataclasses import replace

from fedbucket.exchange.errors import TaskError
from fedbucket.learners.kinds import kind_named
from fedbucket.learners.sums.kind import SumKind
from fedbucket.tables.checking import Checked
from fedbucket.tables.exclusions import OutcomeLosses, warn_of_many
from fedbucket.tables.proposal import Proposal
from fedbucket.tables.sources import Source
from fedbucket.tables.streaming import stream_rows


def note_left_out_rows(proposal: Proposal, sources: Mapping[str, Source], checked: Mapping[str, Checked]) -> Proposal:
    """Return the proposal with its sites without rows, and its warnings of exclusions over all sites or else at each.

    Raises:
        TaskError: no site has a usable row.
    """
    table, kind = proposal.table, kind_named(proposal.table.model)
    pooled, losses = OutcomeLosses(table), {client: OutcomeLosses(table) for client in sources}
    empty = [client for client, each in checked.items() if not each.trained]
    if issubclass(kind, SumKind) and kind.needs_complete_rows and table.encoder is None:
        for client, source in sources.items():
            for rows in stream_rows(source, table):
                usable = kind.usable_rows(table, rows)
                pooled.add(rows, usable)
                losses[client].add(rows, usable)
        empty = [client for client, each in losses.items() if not each.usable]
    if len(empty) == len(sources):
        included = " that meet the inclusion criteria" if table.include else ""
        inputs = "all inputs and " if table.is_regression else ""
        needed = f"{inputs}a value in {table.target!r}{included}"
        raise TaskError(f"{', '.join(map(str, sources.values()))}: expected rows with {needed}, got none to train on")
    notices = [*pooled.warn(), *warn_of_many(table, list(checked.values()), pooled.lost)]
    if not notices:
        for client, own in losses.items():
            where = f" at {client}"
            notices += [*own.warn(where), *warn_of_many(table, [checked[client]], own.lost, where)]
    return replace(proposal, without_rows=empty, notices=(*proposal.notices, *notices))
