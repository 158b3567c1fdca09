"""Run many schedules on all cores, and search for a schedule that detects each mutant.

A *schedule* is the simulated run that a seed determines. A *mutant* is a deliberate bug in the code under test. A
schedule detects the mutant if an invariant is violated, and `Outcome.law` then names that invariant.
"""

import logging
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context

from tests.simulation.mutants import MUTANTS, Mutant
from tests.simulation.remembered import memoized
from tests.simulation.schedule import run

_SCHEDULES_PER_CHUNK = 50  # about two seconds of work
_MAX_SCHEDULES_PER_MUTANT = 3000  # about ten times as many as any mutant needs


@dataclass
class Tally:
    """Totals over many schedules."""

    schedules: int = 0
    store_calls: int = 0
    crashes: int = 0
    duplicates: int = 0
    seeds_of_failures: list[int] = field(default_factory=list)

    def __add__(self, other: "Tally") -> "Tally":
        return Tally(
            schedules=self.schedules + other.schedules,
            store_calls=self.store_calls + other.store_calls,
            crashes=self.crashes + other.crashes,
            duplicates=self.duplicates + other.duplicates,
            seeds_of_failures=self.seeds_of_failures + other.seeds_of_failures,
        )


@contextmanager
def quiet_and_memoized() -> Iterator[None]:
    """Disable logging and memoize pure functions within the context."""
    previous_level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with memoized():
            yield
    finally:
        logging.disable(previous_level)


def run_all(seeds: Sequence[int], workers: int | None = None) -> Tally:
    """Run the schedules of `seeds` in worker processes."""
    chunk_starts = range(0, len(seeds), _SCHEDULES_PER_CHUNK)
    chunks = [seeds[start : start + _SCHEDULES_PER_CHUNK] for start in chunk_starts]
    with _pool(workers) as pool:
        return sum(pool.map(run_some, chunks), Tally())


def run_some(seeds: Sequence[int]) -> Tally:
    """Run the schedules of `seeds` in this process."""
    tally = Tally()
    with quiet_and_memoized():
        for seed in seeds:
            outcome = run(seed)
            failed_seeds = [seed] if outcome.law else []
            tally += Tally(1, outcome.store_calls, outcome.crashes, outcome.duplicates, failed_seeds)
    return tally


def find_detecting_seeds(first_seed: int, workers: int | None = None) -> dict[str, int | None]:
    """Return the first seed whose schedule detects each mutant, by name. An undetected mutant has None."""
    with _pool(workers) as pool:
        seeds = pool.map(partial(find_detecting_seed, first_seed=first_seed), range(len(MUTANTS)))
        return {mutant.name: seed for mutant, seed in zip(MUTANTS, seeds, strict=True)}


def find_detecting_seed(number: int, first_seed: int, max_schedules: int = _MAX_SCHEDULES_PER_MUTANT) -> int | None:
    """Return the first seed whose schedule detects mutant `number`, or None after `max_schedules` schedules."""
    with quiet_and_memoized(), MUTANTS[number].applied():
        for seed in range(first_seed, first_seed + max_schedules):
            if run(seed).law:
                return seed
    return None


def find_mutant(name: str) -> Mutant:
    return next(mutant for mutant in MUTANTS if mutant.name == name)


def _pool(workers: int | None) -> ProcessPoolExecutor:
    return ProcessPoolExecutor(workers or os.cpu_count(), mp_context=get_context("spawn"))
