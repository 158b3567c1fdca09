"""The command line of the simulation."""

import argparse
import json
import secrets
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from tests.simulation import campaign, small_worlds
from tests.simulation.campaign import Tally
from tests.simulation.schedule import Outcome, format_trace, run, shrink


def main() -> int:
    """Run the command. Return 0 if all invariants hold and all mutants (planted bugs) are detected.

    `schedule.py` defines the terms schedule, departure and law.
    """
    options = _parse_options()
    if options.seed is not None:
        return _replay(options)
    if options.small_worlds:
        return _explore()
    if options.first_seed is not None:
        seed = options.first_seed
    else:
        seed = secrets.randbelow(2**40)
    print(f"{options.schedules} schedules from seed {seed}", flush=True)
    started_at = time.monotonic()
    tally = campaign.run_all(range(seed, seed + options.schedules), options.workers)
    print(
        f"{tally.store_calls} store calls, {tally.crashes} crashes, {len(tally.seeds_of_failures)} failures", flush=True
    )
    # For each mutant's name, the seed of a schedule that detects it, or None if no schedule did.
    mutant_seeds = {} if options.no_mutants else campaign.find_detecting_seeds(seed, options.workers)
    _report(tally, mutant_seeds)
    if options.json:
        summary = _summarize(tally, mutant_seeds, seed, time.monotonic() - started_at)
        options.json.write_text(json.dumps(summary, indent=2) + "\n")
    if tally.seeds_of_failures or None in mutant_seeds.values():
        return 1
    return 0


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--schedules", type=int, default=1000, help="the number of schedules (default: 1000)")
    parser.add_argument("--first-seed", type=int, help="the first schedule's seed (default: random, and printed)")
    parser.add_argument("--json", type=Path, help="where to write the outcome")
    parser.add_argument("--workers", type=int, help="the number of processes (default: one per core)")
    parser.add_argument("--no-mutants", action="store_true", help="skip the search for mutants")
    parser.add_argument("--seed", type=int, help="trace this one schedule, and shrink it if it fails")
    parser.add_argument("--small-worlds", action="store_true", help="visit every state of all small races instead")
    parser.add_argument("--mutant", help="with --seed: the name of a mutant to apply")
    return parser.parse_args()


def _replay(options: argparse.Namespace) -> int:
    with ExitStack() as stack:
        stack.enter_context(campaign.quiet_and_memoized())
        if options.mutant:
            stack.enter_context(campaign.find_mutant(options.mutant).applied())
        outcome = run(options.seed)
        print(format_trace(outcome))
        if outcome.law:  # the invariant that was violated
            _print_shrunk(outcome)
    return 0 if outcome.law is None else 1


def _explore() -> int:
    with campaign.quiet_and_memoized():
        for race in small_worlds.races():
            explored = small_worlds.explore(race)  # raises if an invariant is violated
            print(f"{explored.states:6} states, {len(explored.ends):5} outcomes: {race.name}", flush=True)
    return 0


def _print_shrunk(outcome: Outcome) -> None:
    smallest = shrink(outcome)
    print(f"\n{len(smallest.departures)} of the {len(outcome.departures)} departures violate the same invariant:\n")
    print(format_trace(smallest))


def _report(tally: Tally, mutant_seeds: dict[str, int | None]) -> None:
    if tally.seeds_of_failures:
        with campaign.quiet_and_memoized():
            _print_shrunk(run(tally.seeds_of_failures[0]))
        print(f"\nfailed seeds: {tally.seeds_of_failures}; replay one with: python -m tests.simulation --seed N")
    for name, seed in mutant_seeds.items():
        verdict = "NOT FOUND" if seed is None else f"found by seed {seed}"
        print(f"  {verdict}: {name}")


def _summarize(tally: Tally, mutant_seeds: dict[str, int | None], first_seed: int, seconds: float) -> dict[str, object]:
    detecting_seeds = {name: seed for name, seed in mutant_seeds.items() if seed is not None}
    schedules_needed = {name: seed - first_seed + 1 for name, seed in detecting_seeds.items()}
    return {
        "schedules": tally.schedules,
        "store_calls": tally.store_calls,
        "crashes": tally.crashes,
        "duplicates": tally.duplicates,
        "failures": len(tally.seeds_of_failures),
        "seeds_of_failures": tally.seeds_of_failures,
        "mutants": {"tried": len(mutant_seeds), "found": len(schedules_needed)},
        "schedules_until_found": {name: schedules_needed.get(name) for name in mutant_seeds},
        "first_seed": first_seed,
        "seconds": round(seconds, 1),
    }


if __name__ == "__main__":
    sys.exit(main())
