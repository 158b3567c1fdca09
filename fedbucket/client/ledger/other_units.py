"""Report what a client has spent under other privacy units, before it opens a new ledger."""

from fedbucket.client.ledger.holdout_rules import find_true_bound
from fedbucket.client.ledger.ledger import Ledger, events_of
from fedbucket.client.privacy.accounting import epsilon
from fedbucket.protocol import keys
from fedbucket.protocol.privacy.guarantee import in_words
from fedbucket.protocol.settings import Budget
from fedbucket.protocol.stores import Store


def describe_other_unit_spending(state: Store, budget: Budget) -> list[str]:
    """Return one line per ledger with unit "person" if the budget has another unit, and vice versa.

    Their ε cannot be added up, but the same people may be in both. Raises LedgerError for a damaged ledger.
    """
    entries = (keys.parse(info.key) for info in state.list(keys.LEDGERS))
    lines = []
    for dataset in sorted({entry.dataset for entry in entries if isinstance(entry, keys.LedgerEntry)}):
        chain = Ledger(state, dataset).chain()
        genesis = chain.genesis
        if (genesis.unit == "person") != (budget.unit == "person") and not dataset.endswith(".masks"):
            spent = epsilon(events_of(chain.charges.values()), budget.delta)
            total = f"{dataset}: spent ε = {spent:.4g} ({in_words(genesis.unit, genesis.adjacency, budget.delta)})"
            true_bound = find_true_bound(state, chain, budget.delta)
            lines.append(f"{total}; {true_bound}" if true_bound else total)
    return lines
