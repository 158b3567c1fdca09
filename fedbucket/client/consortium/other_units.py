"""Name the studies that a ledger per person does not count, because they protect another unit in the same data.

Costs of different units cannot be added. An ε per example bounds the loss of a person with k examples only by a far
larger ε, so a total per person would look smaller than it is.
"""

from collections.abc import Mapping, Sequence

from fedbucket.client.consortium.budgets import list_unit_ledgers
from fedbucket.client.ledger.chain import Chain
from fedbucket.protocol.settings import ClientSettings


def list_other_units(chains: Sequence[Chain], dataset: str, client: ClientSettings | None) -> dict[str, str]:
    """Return the unit of each study that other ledgers have charged or reserved beside the ledger `dataset`.

    A ledger is left out if `client` declares it for tables of other persons.

    Args:
        chains: all ledgers of the client's private state.
    """
    own_ledgers = {dataset}
    other_persons: set[str] = set()
    for table in client.list_tables().values() if client else ():
        assert table.dataset is not None, "`list_tables` names each table's ledger"
        ledgers = list_unit_ledgers(table.dataset)
        if dataset in ledgers:
            own_ledgers |= ledgers
        else:
            other_persons |= ledgers
    units: dict[str, str] = {}
    for chain in chains:
        name = chain.genesis.dataset
        is_own_data = name in own_ledgers or (name not in other_persons and chain.genesis.unit != "person")
        if name != dataset and is_own_data:
            studies = [*chain.federations.values(), *(charge.federation for charge in chain.reserved_charges())]
            units |= dict.fromkeys(studies, chain.genesis.unit)
    return dict(sorted(units.items()))


def describe_other_units(units: Mapping[str, str]) -> str | None:
    """Return the caveat on a total per person, given the result of `list_other_units`; None if that is empty."""
    if not units:
        return None
    names = {"example": "per example", "client": "per site", "person": "for another adjacency"}
    studies = ", ".join(f"{study} (ε {names[unit]})" for study, unit in units.items())
    caveat = f"the total per person leaves out {studies}"
    if "example" in units.values():
        caveat += ": a person with several examples can lose far more than an ε per example"
    return caveat
