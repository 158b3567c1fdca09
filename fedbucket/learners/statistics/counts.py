"""A study of counts alone: how many rows or persons are eligible, in one round."""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any

import numpy as np

from fedbucket.learners.results.intervals import Estimate, around
from fedbucket.learners.results.stored_tables import ResultTable
from fedbucket.learners.sums.learner import SumLearner
from fedbucket.protocol.sums import FIT, State, SumRound, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

ALL_SITES = "all sites"
_COUNTED = "counts.units"  # the rows, or the protected persons; the sd of its noise; the persons without privacy


class CountsLearner(SumLearner):
    """Adds up the rows' weights. Without privacy, it also counts the persons of a table that has them."""

    adds_up = True

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        return (SumRound(FIT, 1 if self.study.noise_sd else 2, 1.0),)

    def initial_state(self) -> State:
        return {_COUNTED: np.zeros(3)}

    def divide(self, rows: Columns) -> Iterator[Columns]:
        if self.study.noise_sd:
            return rows.chunks()
        return iter([rows])

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        persons = 0 if rows.persons is None else len(np.unique(rows.persons))
        return np.array([rows.weights.sum(), persons])[: self.plan[round_].size]

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:
            return {}
        return {_COUNTED: np.array([total.values[0], total.noise_sd, 0.0 if total.noise_sd else total.values[-1]])}


def read_count(state: State) -> Estimate:
    """Return the number of eligible rows or protected persons."""
    value, noise_sd, _ = state[_COUNTED].tolist()
    return around(value if noise_sd else round(value), noise_sd).within(0)


def read_persons(state: State) -> int:
    """Return the number of persons in a study without privacy."""
    return round(float(state[_COUNTED][2]))


def describe_counts(
    sites: Mapping[str, Estimate | None],
    total: Estimate,
    unit: str,
    outcome: str | None,
    persons: Mapping[str, int] | None = None,
) -> dict[str, Any]:
    """Return the fields `eligible` and `tables` of a summary.

    Args:
        sites: None stands for a site that did not answer.
        unit: "rows" or "persons".
        outcome: the column in which an eligible row needs a value, if there is one.
        persons: the exact number of persons beside that of rows, by site and for `ALL_SITES`.
    """
    is_noised = total.error > 0
    rows = []
    for site, count in {**sites, ALL_SITES: total}.items():
        if count is None:
            numbers = [None] * 3
        else:
            numbers = [round(each) for each in (count.value, *count.ends)]
        rows.append((site, *numbers[: 3 if is_noised else 1], *([persons.get(site)] if persons else [])))
    if outcome:
        needed = f" and have a value in {outcome!r}"
    else:
        needed = ", whatever else is missing"
    notes = [f"Eligible rows meet the inclusion criteria{needed}."]
    notes += ["The 95 % intervals are those of the privacy noise."] * is_noised
    notes += ["A site without a count did not answer."] * (None in sites.values())
    notes += ["A person whom two sites have counts twice."] * (unit == "persons" or bool(persons))
    columns = ("site", unit, *(("95 % low", "95 % high") * is_noised), *(("persons",) * bool(persons)))
    table = ResultTable(
        name="eligible", title=f"Eligible {unit}", columns=columns, rows=tuple(rows), notes=tuple(notes)
    )
    by_site = {site: count and count.model_dump() for site, count in sites.items()}
    eligible = {"unit": unit, "overall": total.model_dump(), "sites": by_site, "persons": persons}
    return {"eligible": eligible, "tables": [table.model_dump(mode="json")]}
