"""Spending follows the data: a table that has had a release keeps its ledger."""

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
from fedbucket.studies.members.ledger_index import LedgerIndex, data_marks


class _Use(NamedTuple):
    """A federation or study that has had a release, with the table's name, source and ledger at that time."""

    federation: str
    table: str
    source: str
    ledger: str


def refuse_forgetting(member: Member, draft: Draft, index: LedgerIndex) -> None:
    """Raise LedgerError if the draft puts a used table, or a copy of it, under a ledger that lacks its studies."""
    own = draft.own
    before = member.client.settings.list_tables().get(draft.table)
    if before is not None and (before.dataset, before.data) == (own.dataset, own.data):
        return
    indexed = [
        each.dataset
        for each in index.find(data_marks(draft.folder, own.data))
        if each.state == member.client.settings.state
    ]
    for use in _list_uses(member):
        if use.ledger in list_unit_ledgers(own.dataset):
            continue
        earlier = member.folder / use.source
        now = draft.folder / own.data
        is_copy = earlier.is_file() and now.is_file() and filecmp.cmp(earlier, now, shallow=False)
        is_moved = not earlier.exists() and any(use.ledger in list_unit_ledgers(each) for each in indexed)
        if use.table == draft.table or is_same_source(member.folder, use.source, own.data) or is_copy or is_moved:
            raise LedgerError(
                f"the table {use.table!r} ({use.source}) has answered {use.federation}, so these data keep the ledger "
                f"{use.ledger!r}: {own.dataset!r} would forget what they have spent. Leave out --new-ledger and "
                "--dataset. For further studies, raise that ledger's budget. Nothing was changed"
            )


def _list_uses(member: Member) -> Iterator[_Use]:
    client = member.client.settings
    chains = read_chains(member.state, member.client.entries)
    used = {(charge.federation, chain.genesis.dataset) for chain in chains for charge in chain.charges.values()}
    for dataset in {client.with_table(name).dataset for name in client.list_tables()}:
        used.update((name, dataset) for name in list_without_dp(member.state, dataset))
    for name, ledger in sorted(used):
        bound = None
        if keys.consortium_of(name):
            bound = find_bound_table(member, name)
        if bound is not None:
            yield _Use(name, bound.name, bound.source, bound.ledger)
        elif ledger in list_unit_ledgers(client.dataset):  # agreements and early approvals know only the default table
            yield _Use(name, DEFAULT_TABLE, client.data, ledger)
