"""Compute each site's own results beside the overall results, for a study with `table.per_site`.

The parent must read each client's sum, so such a study has no secure aggregation.
"""

from collections.abc import Collection
from copy import copy
from dataclasses import replace
from functools import cached_property

import numpy as np

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.sums import State, SumRound, Total
from fedbucket.table_models.sums.learner import SumLearner
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

SHARED_PREFIX = "pinned."  # starts the names of tensors that never change, and so are not copied for each site

_ANSWERED = "sites.answered"  # shape (sites,): 1 for each site that answered the last round


def describe_disclosure(is_private: bool) -> Notice:
    """Return the notice to show before per-site results are approved."""
    if is_private:
        detail = "Secure aggregation cannot hide them, so each site adds its full noise."
    else:
        detail = "Secure aggregation cannot hide them, and they have no noise."
    return Notice("per-site", "Results are per site: every party sees each site's own figures.", detail)


class PerSiteLearner(SumLearner):
    """Wraps a learner, and keeps a separate state for each site beside the common one.

    With differential privacy, a site sends only its usual sum, and every round advances the common state. In the last
    round, the parent also applies each site's sum separately, which costs no further budget. Without differential
    privacy, a site sends two sums in every round: one under the common state and one under its own state. Its figures
    are then as exact as the overall figures.
    """

    def __init__(self, learner: SumLearner) -> None:
        super().__init__(learner.study)
        self.adds_up = learner.adds_up
        self.needs_all_rows = learner.needs_all_rows
        self.learner = learner
        self._is_exact = not self.study.noise_sd
        self._site: str | None = None

    def for_site(self, client: str) -> SumLearner:
        site_learner = copy(self)
        site_learner._site = client
        site_learner.learner = self.learner.for_site(client)
        return site_learner

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        if not self._is_exact:
            return self.learner.plan
        rounds = []
        for planned in self.learner.plan:
            # The parent checks an upload's norm against the site's declared rows. It skips the last `undeclared`
            # elements, which include the counts of left-out rows. Here an upload is [common sum, site's own sum], so
            # the check can skip the end of the common sum only by skipping all of the site's own sum too.
            undeclared = planned.undeclared
            if undeclared:
                undeclared += planned.size
            rounds.append(replace(planned, size=2 * planned.size, undeclared=undeclared))
        return tuple(rounds)

    def initial_state(self) -> State:
        common = self.learner.initial_state()
        state = dict(common)
        for site in self.study.sites:
            state |= _prefix_with_site(site, common)
        state[_ANSWERED] = np.zeros(len(self.study.sites))
        return state

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        state = self.sanitize(state)
        common_sum = self.learner.row_sum(round_, _read_common(state), split)
        if not self._is_exact:
            return common_sum
        assert self._site is not None, "a client sums with the result of `for_site`"
        site_sum = self.learner.row_sum(round_, _read_site(state, self._site), split)
        return np.append(common_sum, site_sum)

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        sum_count = 2 if self._is_exact else 1  # an exact study sends the common sum and the site's own sum
        sums = np.split(total, sum_count)
        return np.concatenate([self.learner.finish_sum(round_, part) for part in sums])

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        no_rows = rows.take(slice(0))
        return self.row_sum(round_, state, Split(training=rows, held_out=no_rows))

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        # The base class would clip and rescale `total`, and drop its `parts`. Here `step` needs those parts, and the
        # wrapped learner's `advance` clips and rescales each sum.
        state = self.sanitize(state)
        return {**state, **self.step(round_, state, total)}

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Advance the common state by the total, and each site's state by that site's own sum.

        `total.parts` has each site's upload. `total` is None if the round was void, which means that it gave no sum.
        """
        size = self.learner.plan[round_].size
        common = _read_common(state)
        is_last = round_ == len(self.plan) - 1
        common_total = None
        if total is not None:
            common_total = replace(total, values=total.values[:size])
        updates = dict(self.learner.advance(round_, common, common_total))

        advances_sites = self._is_exact or is_last
        sums_by_site = total.parts if total and advances_sites else {}
        for site, site_sum in sums_by_site.items():
            site_state = _read_site(state, site) if self._is_exact else common
            # An exact upload is [common sum, site's own sum]. A private upload has only one sum, of length `size`.
            site_total = replace(site_sum, values=site_sum.values[-size:])
            updates |= _prefix_with_site(site, self.learner.advance(round_, site_state, site_total))
        if is_last:
            updates[_ANSWERED] = np.array([site in sums_by_site for site in self.study.sites], np.float64)
        return updates


def read_sites(state: State, sites: Collection[str]) -> dict[str, State | None]:
    """Return each site's final state. A site that missed the last round maps to None.

    The result is empty if the study has no per-site results.
    """
    if _ANSWERED not in state:
        return {}
    states: dict[str, State | None] = {}
    for site, has_answered in zip(sites, state[_ANSWERED].tolist(), strict=True):
        states[site] = _read_site(state, site) if has_answered else None
    return states


def list_sites(state: State) -> list[str]:
    """Return the sites that have a state of their own, sorted by id."""
    # The tensors of a site are named "sites.SITE.NAME".
    site_tensors = [name for name in state if name.startswith("sites.") and name != _ANSWERED]
    sites = set()
    for name in site_tensors:
        _, site, *_ = name.split(".")
        sites.add(site)
    return sorted(sites)


def drop_sites(state: State, dropped: Collection[str]) -> State:
    """Return the state as if these sites had no state of their own."""
    if _ANSWERED not in state:
        return state
    prefixes = tuple(f"sites.{site}." for site in dropped)
    is_kept = [site not in dropped for site in list_sites(state)]
    kept = {name: tensor for name, tensor in state.items() if not name.startswith(prefixes)}
    return kept | {_ANSWERED: state[_ANSWERED][is_kept]}


def _prefix_with_site(site: str, state: State) -> dict[str, Floats]:
    return {f"sites.{site}.{name}": tensor for name, tensor in state.items() if not name.startswith(SHARED_PREFIX)}


def _read_common(state: State) -> State:
    return {name: tensor for name, tensor in state.items() if not name.startswith("sites.")}


def _read_site(state: State, site: str) -> State:
    """Return a site's state. The common state supplies the tensors that are not copied for each site."""
    return {name: state.get(f"sites.{site}.{name}", tensor) for name, tensor in _read_common(state).items()}
