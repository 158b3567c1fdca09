"""Charge a ledger from another process: `python -m tests.client.ledger.charging_process URL EPSILON ROUND…`.

The process prints "ready", waits for its standard input to close, and then prints the rounds that it could pay for.
"""

import json
import sys

from fedbucket.client.ledger.ledger import Ledger, Spending
from fedbucket.client.privacy.accounting import GaussianRelease
from fedbucket.protocol.errors import BudgetExceeded
from fedbucket.protocol.settings import Budget
from fedbucket.protocol.stores import open_store

MULTIPLIER = 5.0


def main(url: str, epsilon: str, *rounds: str) -> None:
    ledger = Ledger(open_store(url), "data")
    budget = Budget(unit="example", adjacency="add-or-remove", epsilon=float(epsilon), delta=1e-5)
    print("ready", flush=True)
    sys.stdin.read()
    paid = []
    for round_ in map(int, rounds):
        try:
            ledger.charge(budget, Spending("orchard", "a" * 64, round_, "test", (GaussianRelease(MULTIPLIER),)))
            paid.append(round_)
        except BudgetExceeded:
            pass
    print(json.dumps(paid))


if __name__ == "__main__":
    main(*sys.argv[1:])
