"""A one-round study that only counts the *eligible* rows or persons: those that meet the inclusion criteria."""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any

import numpy as np

from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.stored_tables import Cell, ResultTable
from fedbucket.learners.state_view import Scalar, StateView
from fedbucket.protocol.sums import FIT, State, SumRound, Total
from fedbucket.table_models.sums.learner import SumLearner
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

ALL_SITES = "all sites"
_COUNTED = "counts.units"


class _CountsState(StateView):
    units = Scalar(_COUNTED, 0)  # the number of rows, or of persons if they are the unit of privacy
    noise_sd = Scalar(_COUNTED, 1)
    persons = Scalar(_COUNTED, 2)  # counted only without differential privacy


class CountsLearner(SumLearner):
    """Adds up the rows' weights. Without differential privacy, it also counts the persons, if a column names them."""

    adds_up = True  # a large table can be summed block by block, because all rows of a person are in one block

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        size = 1 if self.study.is_private else 2  # a sum without noise also has the number of persons
        return (SumRound(FIT, size, share=1.0),)

    def initial_state(self) -> State:
        return {_COUNTED: np.zeros(3)}  # the fields of `_CountsState`

    def divide(self, rows: Columns) -> Iterator[Columns]:
        if self.study.is_private:
            return rows.chunks()
        return iter([rows])  # a single part, so that no person is counted twice

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        if self.study.is_private:
            return np.array([rows.weights.sum()])
        persons = 0 if rows.persons is None else len(np.unique(rows.persons))
        return np.array([rows.weights.sum(), persons])

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:
            return {}
        units = total.values[0]
        persons = 0.0 if total.noise_sd else total.values[-1]  # only a sum without noise ends with the persons
        return {_COUNTED: np.array([units, total.noise_sd, persons])}


def read_count(state: State) -> Estimate:
    """Return the number of eligible rows or protected persons."""
    stored = _CountsState(state)
    is_noised = stored.noise_sd != 0
    units = stored.units if is_noised else round(stored.units)
    return estimate_from_sd(units, stored.noise_sd).within(minimum=0)


def read_persons(state: State) -> int:
    """Return the number of persons in a study without differential privacy."""
    return round(_CountsState(state).persons)


def describe_counts(
    sites: Mapping[str, Estimate | None],
    total: Estimate | None,
    unit: str,
    outcome: str | None,
    persons: Mapping[str, int] | None = None,
) -> dict[str, Any]:
    """Return the fields `eligible` and `tables` of a summary.

    Args:
        sites: each site's count; None for a site that did not answer.
        total: the count of all sites; None if a site did not answer.
        unit: "rows" or "persons".
        outcome: the column in which an eligible row needs a value, if there is one.
        persons: for a study of rows without noise, the number of persons at each site and at `ALL_SITES`.
    """
    is_noised = any(count.error > 0 for count in (*sites.values(), total) if count)
    columns = ["site", unit]
    if is_noised:
        columns += ["95 % low", "95 % high"]
    if persons:
        columns.append("persons")

    rows = []
    for site, count in {**sites, ALL_SITES: total}.items():
        value, *interval = _round_count(count)
        row: list[Cell] = [site, value]
        if is_noised:
            row += interval
        if persons:
            row.append(persons.get(site))
        rows.append(tuple(row))

    notes = [_define_eligible(outcome)]
    if is_noised:
        notes.append("The 95 % intervals are those of the privacy noise.")
    if None in sites.values():
        notes.append("A site without a count did not answer.")
    if total is None:
        notes.append("The total is withheld, because it would lack a site.")
    if unit == "persons" or persons:
        notes.append("A person who appears at two sites is counted twice.")

    table = ResultTable(
        name="eligible", title=f"Eligible {unit}", columns=tuple(columns), rows=tuple(rows), notes=tuple(notes)
    )
    by_site = {site: count.model_dump() if count else None for site, count in sites.items()}
    overall = total.model_dump() if total else None
    eligible = {"unit": unit, "overall": overall, "sites": by_site, "persons": persons}
    return {"eligible": eligible, "tables": [table.model_dump(mode="json")]}


def _define_eligible(outcome: str | None) -> str:
    if outcome:
        return f"Eligible rows meet the inclusion criteria and have a value in {outcome!r}."
    return "Eligible rows meet the inclusion criteria, whatever else is missing."


def _round_count(count: Estimate | None) -> tuple[Cell, Cell, Cell]:
    """Return a count and the ends of its interval as whole numbers."""
    if count is None:
        return None, None, None
    low, high = count.ends
    return round(count.value), round(low), round(high)
