"""Results for each site beside those of all sites. The parent reads each client's own sum, so there are no masks."""

from collections.abc import Collection
from copy import copy
from dataclasses import replace
from functools import cached_property

import numpy as np

from fedbucket.learners.sums.learner import SumLearner
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.sums import State, SumRound, Total
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

SHARED = "pinned."  # starts the names of tensors that never change, and so are not copied for each site

_ANSWERED = "sites.answered"  # shape (sites,): 1 for a site in the last round


def describe_disclosure(is_private: bool) -> Notice:
    """Return what a person must know before approving per-site results."""
    if is_private:
        noise = "so each adds its full noise"
    else:
        noise = "and they have no noise"
    return Notice(
        "per-site",
        "Results are per site: every party sees each site's own figures.",
        f"Secure aggregation cannot hide them, {noise}.",
    )


class PerSiteLearner(SumLearner):
    """Another learner, with one more state for each site.

    Under privacy, a site sends only its usual sum. All rounds adapt to the total, and the last one is also read for
    each site alone, which is post-processing. Without privacy, a site also sums under its own state in every round,
    so that its figures are as exact as those of all sites.
    """

    def __init__(self, learner: SumLearner) -> None:
        super().__init__(learner.study)
        self.adds_up = learner.adds_up
        self.needs_all_rows = learner.needs_all_rows
        self.learner = learner
        self._is_exact = not self.study.noise_sd
        self._site: str | None = None

    def for_site(self, client: str) -> SumLearner:
        own = copy(self)
        own._site, own.learner = client, self.learner.for_site(client)
        return own

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        if not self._is_exact:
            return self.learner.plan
        return tuple(
            replace(planned, size=2 * planned.size, undeclared=planned.undeclared and planned.undeclared + planned.size)
            for planned in self.learner.plan
        )

    def initial_state(self) -> State:
        common = self.learner.initial_state()
        copies = {name: tensor for site in self.study.sites for name, tensor in _name_for(site, common).items()}
        return {**common, **copies, _ANSWERED: np.zeros(len(self.study.sites))}

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        state = self.sanitize(state)
        common = self.learner.row_sum(round_, _read_common(state), split)
        if not self._is_exact:
            return common
        assert self._site is not None, "a client sums with the result of `for_site`"
        return np.append(common, self.learner.row_sum(round_, _read_site(state, self._site), split))

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        sums = np.split(total, 2 if self._is_exact else 1)
        return np.concatenate([self.learner.finish_sum(round_, each) for each in sums])

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        return self.row_sum(round_, state, Split(rows, rows.take(slice(0))))

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        state = self.sanitize(state)
        return {**state, **self.step(round_, state, total)}

    def step(self, round_: int, state: State, total: Total | None) -> State:
        size = self.learner.plan[round_].size
        common = _read_common(state)
        is_last = round_ == len(self.plan) - 1
        changed = dict(self.learner.advance(round_, common, total and replace(total, values=total.values[:size])))
        parts = total.parts if total and (self._is_exact or is_last) else {}
        for site, part in parts.items():
            before = _read_site(state, site) if self._is_exact else common
            changed |= _name_for(site, self.learner.advance(round_, before, replace(part, values=part.values[-size:])))
        if is_last:
            changed[_ANSWERED] = np.array([float(site in parts) for site in self.study.sites])
        return changed


def read_sites(state: State, sites: Collection[str]) -> dict[str, State | None]:
    """Return each site's final state, or None if it is missing from the last round; empty without per-site results."""
    if _ANSWERED not in state:
        return {}
    answered = zip(sites, state[_ANSWERED].tolist(), strict=True)
    return {site: _read_site(state, site) if is_there else None for site, is_there in answered}


def list_sites(state: State) -> list[str]:
    """Return the sites that have a state of their own, in the order of the roster."""
    return sorted({name.split(".")[1] for name in state if name.startswith("sites.") and name != _ANSWERED})


def _name_for(site: str, state: State) -> dict[str, Floats]:
    return {f"sites.{site}.{name}": tensor for name, tensor in state.items() if not name.startswith(SHARED)}


def _read_common(state: State) -> State:
    return {name: tensor for name, tensor in state.items() if not name.startswith("sites.")}


def _read_site(state: State, site: str) -> State:
    return {name: state.get(f"sites.{site}.{name}", tensor) for name, tensor in _read_common(state).items()}
