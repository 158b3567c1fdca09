"""Refuse to move a table to another ledger once a study has used it. The new ledger would lack the earlier charges.

`fedbucket join` and `fedbucket offer` run this check before they change a member's client.toml. In that file, a table's
`data` is its source, such as a path, and its `dataset` names its ledger. A data set can have a further ledger for each
privacy unit (see `list_unit_ledgers`).
"""

import filecmp
from collections.abc import Iterator
from typing import NamedTuple

from fedbucket.client.consortium.bindings import find_bound_table, is_same_source
from fedbucket.client.consortium.budgets import list_unit_ledgers
from fedbucket.client.consortium.member import Member
from fedbucket.client.ledger.ledger import read_chains
from fedbucket.client.ledger.without_dp import list_without_dp
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.studies.members.joining import Draft
from fedbucket.studies.members.ledger_index import LedgerIndex, identifying_digests


class _Use(NamedTuple):
    """A study that the member has answered, with the name, source and ledger that its table had at that time."""

    federation: str
    table: str
    source: str
    ledger: str


def check_ledger_change(member: Member, draft: Draft, index: LedgerIndex) -> None:
    """Raise LedgerError if the draft puts a used table, or a copy of it, under a ledger that lacks its studies.

    Args:
        draft: the changed client.toml, which is not written yet.
        index: the user's record of which data belong to which ledger.
    """
    table = draft.table_settings
    current = member.client.settings.list_tables().get(draft.table)
    if current is not None and (current.dataset, current.data) == (table.dataset, table.data):
        return

    # The index recognises a file by its content, so it finds the file's ledgers even after the file was moved.
    indexed_ledgers: set[str] = set()
    for entry in index.find(identifying_digests(draft.folder, table.data)):
        if entry.state == member.client.settings.state:  # the ledger is in this member's private state
            indexed_ledgers.update(list_unit_ledgers(entry.dataset))

    new_file = draft.folder / table.data
    for use in _list_uses(member):
        if use.ledger in list_unit_ledgers(table.dataset):
            continue  # the draft's ledgers have this study on record
        old_file = member.folder / use.source
        is_copy = old_file.is_file() and new_file.is_file() and filecmp.cmp(old_file, new_file, shallow=False)
        is_moved = not old_file.exists() and use.ledger in indexed_ledgers
        is_same_table = use.table == draft.table or is_same_source(member.folder, use.source, table.data)
        if is_same_table or is_copy or is_moved:
            raise LedgerError(
                f"the study {use.federation} has used the table {use.table!r} ({use.source}), so these data must stay "
                f"on the ledger {use.ledger!r}. The ledger {table.dataset!r} has no record of that study. Leave out "
                f"--new-ledger and --dataset. For further studies, raise the budget of {use.ledger!r}. "
                "Nothing was changed"
            )


def _list_uses(member: Member) -> Iterator[_Use]:
    """Yield the table and the ledger of every federation that the member has answered, with or without DP."""
    client = member.client.settings
    answered = set()  # pairs of a federation and its ledger
    for chain in read_chains(member.state, member.client.entries):
        for charge in chain.charges.values():
            answered.add((charge.federation, chain.genesis.dataset))  # the genesis is the ledger's first entry
    datasets = {client.with_table(name).dataset for name in client.list_tables()}
    for dataset in datasets:
        for federation in list_without_dp(member.state, dataset):
            answered.add((federation, dataset))

    for federation, ledger in sorted(answered):
        bound_table = None
        if keys.consortium_of(federation):
            bound_table = find_bound_table(member, federation)  # the table that the study's approval recorded
        if bound_table is not None:
            yield _Use(federation, bound_table.name, bound_table.source, bound_table.ledger)
        elif ledger in list_unit_ledgers(client.dataset):
            # Agreements, and approvals from older versions, record no table. They used the default table.
            yield _Use(federation, DEFAULT_TABLE, client.data, ledger)
