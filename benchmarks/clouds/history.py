"""CPU time of a round, by the length of the run and of the privacy ledger: `python -m benchmarks.history`.

To vary the length of a run, `run --simulate` trains the default study of `fedbucket new --epsilon 4`, without
baselines. To vary the length of the ledger, one client does the bookkeeping of many 20-round studies in memory. Each
round adds three ledger entries and one release, as with secure aggregation.
"""

import logging
import time
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import click
import numpy as np

from benchmarks.printing import publish
from benchmarks.usage import cpu_seconds
from fedbucket.client.ledger.entries import Entries
from fedbucket.client.ledger.ledger import ENTRY, Ledger, Spending
from fedbucket.client.ledger.releases import snapshot_checked_ledgers
from fedbucket.client.privacy.accounting import GaussianRelease
from fedbucket.local.run import run_federation
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.settings import Budget
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.studies.create import new_federation

_ROUNDS_PER_STUDY = 20
_ENTRIES_PER_ROUND = 3
_EVENT = GaussianRelease(1000.0)  # so much noise that thousands of rounds fit into the budget
_BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=8.0, delta=1e-5)
_WARM_UP_ROUNDS = 2


def record_round(state: Store, entries: Entries, number: int) -> None:
    """Check the ledger, and record one round's charge, release and unmasking.

    Args:
        state: the client's private state.
        entries: the cache of ledger entries.
        number: the round's index, counted over all of the client's studies.
    """
    study, round_ = divmod(number, _ROUNDS_PER_STUDY)
    name = f"valley.study-{study}"
    digest = sha256(name.encode())  # stands in for the digests of the settings, the model and the cohort
    ledger = Ledger(state, "data", entries, snapshot_checked_ledgers(state, entries))
    spending = Spending(
        federation=name,
        settings_sha256=digest,
        round=round_,
        mechanism="ornstein-uhlenbeck",
        events=(_EVENT,),
        model_sha256=digest,
    )
    charge = ledger.charge(_BUDGET, spending)
    release = layout.dump({"sum": np.zeros(1)}, {ENTRY: charge})
    state.create(str(keys.Release(name, round_)), release)
    ledger.note_released(charge, sha256(release))
    # A real client unmasks in a later call, which checks the ledger again.
    ledger = Ledger(state, "data", entries, snapshot_checked_ledgers(state, entries))
    ledger.note_unmasked(settings_sha256=digest, round_=round_, cohort_sha256=digest)


def measure_run(rounds: int) -> dict[str, float]:
    """Return the CPU time of a simulated run, including its child processes."""
    with TemporaryDirectory() as scratch:
        folder = Path(scratch, "study")
        new_federation(folder, epsilon=4.0)
        started = cpu_seconds()
        run_federation(
            folder / "federation.toml", folder / "run", baselines=False, simulate=True, changes={"rounds": rounds}
        )
        seconds = cpu_seconds() - started
    return {"rounds": rounds, "cpu_seconds": round(seconds, 1)}


def measure_ledger(size: int) -> dict[str, float]:
    """Return the CPU time of a round's bookkeeping on a ledger of about `size` entries.

    A warm process has the earlier entries in its cache. A cold process must read and verify them all.
    """
    state = MemoryStore(time.time)
    Ledger(state, "data").open(_BUDGET.unit, _BUDGET.adjacency, nonce=bytes(32))
    entries = Entries(state)
    rounds = size // _ENTRIES_PER_ROUND
    seconds = []
    for number in range(rounds):
        started = time.process_time()
        record_round(state, entries, number)
        seconds.append(time.process_time() - started)
    warm_seconds = fmean(seconds[-_ROUNDS_PER_STUDY:])
    started = time.process_time()
    record_round(state, Entries(state), rounds)
    cold_seconds = time.process_time() - started
    return {"entries": size, "warm_cpu_ms": round(1000 * warm_seconds, 1), "cold_cpu_ms": round(1000 * cold_seconds)}


@click.command(help=__doc__)
@click.option("--rounds", "lengths", type=click.IntRange(1), multiple=True, default=(100, 1000), show_default=True)
@click.option("--entries", "sizes", type=click.IntRange(3), multiple=True, default=(100, 10_000), show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(lengths: tuple[int, ...], sizes: tuple[int, ...], out: Path | None) -> None:
    logging.disable(logging.WARNING)
    measure_run(_WARM_UP_ROUNDS)  # so that the time of the imports is not measured
    runs = [measure_run(rounds) for rounds in lengths]
    ledgers = [measure_ledger(size) for size in sizes]
    publish({"runs": runs, "ledgers": ledgers}, out)


if __name__ == "__main__":
    main()
