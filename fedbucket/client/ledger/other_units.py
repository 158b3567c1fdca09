"""Report what a client has spent under other privacy units, before it opens a new ledger."""

from fedbucket.client.ledger.holdout_rules import find_true_bound
from fedbucket.client.ledger.ledger import Ledger, events_of
from fedbucket.client.privacy.accounting import epsilon
from fedbucket.protocol import keys
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.privacy.guarantee import format_guarantee
from fedbucket.protocol.settings import Budget
from fedbucket.protocol.stores import Store


def describe_other_unit_spending(state: Store, budget: Budget) -> list[str]:
    """Describe what other ledgers have spent under a different privacy unit, in one line per ledger.

    For a budget with the unit "person", these are all ledgers with another unit. For any other budget, they are the
    ledgers with the unit "person". The ε of different units cannot be added up, but the same people may be in both data
    sets. A damaged ledger raises LedgerError.
    """
    entries = list_keys(state, keys.LEDGERS, keys.LedgerEntry)
    lines = []
    for dataset in sorted({entry.dataset for entry in entries}):
        chain = Ledger(state, dataset).chain()
        genesis = chain.genesis  # the ledger's first entry, which fixes its privacy unit
        if budget.unit == "person":
            is_other_unit = genesis.unit != "person"
        else:
            is_other_unit = genesis.unit == "person"
        is_masking_ledger = dataset.endswith(".masks")  # only for secure aggregation, and never charged
        if not is_other_unit or is_masking_ledger:
            continue

        spent = epsilon(events_of(chain.charges.values()), budget.delta)
        terms = format_guarantee(genesis.unit, genesis.adjacency, budget.delta)
        line = f"{dataset}: spent ε = {spent:.4g} ({terms})"
        # If an outdated hold-out rule has undercharged some studies, show the corrected ε too.
        corrected_bound = find_true_bound(state, chain, budget.delta)
        if corrected_bound:
            line += f"; {corrected_bound}"
        lines.append(line)
    return lines
