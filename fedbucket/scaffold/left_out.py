"""Which rows of its files a proposed study would leave out."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from fedbucket.exchange.errors import TaskError
from fedbucket.exchange.notices import Notice
from fedbucket.learners.kinds import kind_named
from fedbucket.learners.sums.kind import SumKind
from fedbucket.tables.checking import Checked
from fedbucket.tables.columns import join_columns, read_split
from fedbucket.tables.exclusions import warn_of_dependence, warn_of_many
from fedbucket.tables.proposal import Proposal
from fedbucket.tables.sources import Source


def note_left_out_rows(proposal: Proposal, sources: Mapping[str, Source], checked: Mapping[str, Checked]) -> Proposal:
    """Return the proposal with its sites without rows, and its warnings of exclusions over all sites or else at each.

    Raises:
        TaskError: no site has a usable row.
    """
    table, kind = proposal.table, kind_named(proposal.table.model)
    rows, usable = {}, {}
    if issubclass(kind, SumKind) and kind.needs_complete_rows and table.encoder is None:
        rows = {client: read_split(source, table).training for client, source in sources.items()}
        usable = {client: kind.usable_rows(table, own) for client, own in rows.items()}
    empty = [client for client, each in checked.items() if not usable.get(client, each.trained)]
    if len(empty) == len(sources):
        included = " that meet the inclusion criteria" if table.include else ""
        inputs = "all inputs and " if table.is_regression else ""
        needed = f"{inputs}a value in {table.target!r}{included}"
        raise TaskError(f"{', '.join(map(str, sources.values()))}: expected rows with {needed}, got none to train on")

    def warn(clients: Sequence[str], where: str) -> list[Notice]:
        counts = [checked[client] for client in clients]
        if not rows:
            return list(warn_of_many(table, counts, 0, where))
        before, after = (join_columns([each[client] for client in clients]) for each in (rows, usable))
        return [
            *warn_of_dependence(table, before, after, where),
            *warn_of_many(table, counts, len(before) - len(after), where),
        ]

    notices = warn(list(sources), "") or [notice for client in sources for notice in warn([client], f" at {client}")]
    return replace(proposal, without_rows=empty, notices=(*proposal.notices, *notices))
