"""Run and check one schedule, and shrink a failing schedule.

A *schedule* is one simulated run. It is defined by its *departures*: the settings and faults in which it differs from
the default run. A *law* is an invariant that every schedule must satisfy.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from tests.simulation import duties, laws
from tests.simulation.choices import Choices, RandomChoices, ReplayedChoices
from tests.simulation.scheduler import BEGIN, Violation
from tests.simulation.world import World


@dataclass(frozen=True)
class Outcome:
    """The result of a schedule.

    Attributes:
        law: the violated law, or None.
        detail: a description of the violation.
        departures: the choices that reproduce the schedule.
        log: one line per finished task.
    """

    seed: int
    law: str | None
    detail: str
    departures: dict[str, str]
    store_calls: int
    crashes: int
    duplicates: int
    log: list[str]


def run(seed: int, departures: Mapping[str, str] | None = None) -> Outcome:
    """Run the schedule of a seed, or replay only `departures` if they are given."""
    choices: Choices = RandomChoices(seed) if departures is None else ReplayedChoices(departures)
    world = World(choices, seed, duties.check, laws.check_status)
    law = None
    detail = ""
    try:
        world.run()
        laws.check(world)
    except Violation as violation:
        law = violation.law
        detail = str(violation)
    return Outcome(
        seed=seed,
        law=law,
        detail=detail,
        departures=choices.departures,
        store_calls=world.scheduler.step,
        crashes=world.faults.crashes,
        duplicates=world.duplicates,
        log=[f"{time - BEGIN:9.1f} s  {message}" for time, message in world.log],
    )


def shrink(failed: Outcome) -> Outcome:
    """Remove departures for as long as the schedule still violates the same law (Zeller's ddmin)."""
    best = failed
    parts = 2
    while best.departures:
        size = len(best.departures)
        parts = min(parts, size)
        smaller = _find_smaller_failure(best, parts)
        if smaller is not None:
            best = smaller
            parts = max(2, parts - 1)  # one part is gone, so this keeps the size of the others
        elif parts == size:
            break  # not even a single departure can be removed
        else:
            parts = min(size, 2 * parts)  # try smaller parts
    return best


def _find_smaller_failure(failed: Outcome, parts: int) -> Outcome | None:
    """Remove each of `parts` slices of the departures in turn. Return the first smaller violation of the same law."""
    for subset in _without_a_part(list(failed.departures.items()), parts):
        candidate = run(failed.seed, subset)
        if candidate.law == failed.law and len(candidate.departures) < len(failed.departures):
            return candidate
    return None


def _without_a_part(items: list[tuple[str, str]], parts: int) -> Iterator[dict[str, str]]:
    """Split the departures into `parts` slices. For each slice, yield all the departures outside it."""
    for part in range(parts):
        begin = part * len(items) // parts
        end = (part + 1) * len(items) // parts
        yield dict(items[:begin] + items[end:])


def format_trace(outcome: Outcome) -> str:
    lines = [f"seed {outcome.seed}", "", "Departures from the default schedule:"]
    lines += [f"  {name}: {option}" for name, option in outcome.departures.items()]
    if not outcome.departures:
        lines.append("  none")

    lines += ["", "Finished tasks:"]
    lines += [f"  {line[:200]}" for line in outcome.log]
    verdict = f"VIOLATED  {outcome.detail}" if outcome.law else "all invariants hold"
    return "\n".join([*lines, "", verdict])
