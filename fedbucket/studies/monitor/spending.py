"""Estimate the privacy budget that a consortium's studies have spent, for the coordinator's console.

Members' ledgers are private, so the estimate uses only each study's settings, decisions and closed rounds.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from fedbucket.client.consortium.other_units import describe_other_units
from fedbucket.protocol.endings import count_kept_rounds
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu
from fedbucket.protocol.settings import FederationSettings, Guarantee
from fedbucket.studies.budget.budget_text import format_epsilon
from fedbucket.studies.monitor.overview import StudyDetails
from fedbucket.table_models.sums.plans import spent_share

_ROUNDING_TOLERANCE = 1e-6  # so that 1.99999999 is shown as 2.0, and not as 1.9
_Cost = tuple[Guarantee, float]  # a study's guarantee, and the share of it that its closed rounds have spent


@dataclass(frozen=True)
class SpendingBound:
    """A lower bound on the total ε of the studies that protect the same unit, at the member that has spent the most.

    Attributes:
        terms: the guarantee that gives the bound its unit and δ.
        studies: the number of that member's studies.
        caveat: for a total per person, the studies on the same table that it leaves out.
    """

    epsilon: float
    terms: Guarantee
    studies: int
    caveat: str | None = None

    def __str__(self) -> str:
        tenths = math.floor(10 * self.epsilon + _ROUNDING_TOLERANCE)  # a lower bound is rounded down
        return format_epsilon(f"{tenths / 10:.1f}", self.terms)


@dataclass(frozen=True)
class TableSpending:
    """The privacy spending of all studies on one offered table.

    Attributes:
        table: the name under which it is offered; None for the tables that members joined with.
        totals: one bound for each privacy unit, because the ε values of different units cannot be added.
        without_dp: the studies that have started without differential privacy.
    """

    table: str | None
    totals: tuple[SpendingBound, ...]
    without_dp: tuple[str, ...]


def sum_spending(studies: Iterable[StudyDetails], proposed: FederationSettings | None = None) -> list[TableSpending]:
    """Return the spending on each table of one consortium.

    Args:
        proposed: a study to count as if it had run. Only its members are then considered.
    """
    costs: defaultdict[str | None, defaultdict[str, list[_Cost]]] = defaultdict(lambda: defaultdict(list))
    without_dp: defaultdict[str | None, list[str]] = defaultdict(list)
    units: defaultdict[str | None, dict[str, str]] = defaultdict(dict)  # of the studies that are not per person
    started = [(details.settings, _count_spent_rounds(details)) for details in studies if _has_started(details)]
    if proposed:
        started.append((proposed, dict.fromkeys(proposed.roster, proposed.total_rounds)))
    for settings, rounds_by_member in started:
        if settings is None or settings.study is None:  # unreadable, or not a consortium's study
            continue
        if settings.guarantee is None:
            without_dp[settings.study.table].append(settings.name)
            continue
        for member, rounds in rounds_by_member.items():
            if not rounds or (proposed and member not in proposed.roster):
                continue
            costs[settings.study.table][member].append((settings.guarantee, spent_share(settings, range(rounds))))
            if not settings.protects_persons:
                units[settings.study.table][settings.name] = settings.guarantee.unit
    tables = costs.keys() | without_dp.keys()
    spendings = []
    for table in sorted(tables, key=lambda label: label or ""):  # None, the default table, comes first
        caveat = describe_other_units(units[table])
        totals = _find_largest_by_unit(costs[table].values())
        total_costs = tuple(
            replace(total, caveat=caveat) if total.terms.unit == "person" else total for total in totals
        )
        spendings.append(TableSpending(table, total_costs, tuple(without_dp[table])))
    return spendings


def _has_started(details: StudyDetails) -> bool:
    status = details.status
    if status is None or status.waiting:  # unreadable, or still waiting for approvals
        return False
    if not status.finished:
        return True
    # A finished study has started if it closed a round. That includes a round that was discarded when the study was
    # stopped, because sites may have uploaded in it.
    return status.round > 0


def _count_spent_rounds(details: StudyDetails) -> dict[str, int]:
    """Return for each member the first rounds that it has paid for, if it answered whenever it took part."""
    status = details.status
    if status is None or details.settings is None:
        return {}
    # A member need not have answered a discarded last round.
    closed = count_kept_rounds(status.round, status.finished)
    rounds = {client: closed for client in details.settings.roster if client not in status.started_without}
    may_go_on_without = status.quorum < len(rounds)
    for standing in status.decisions:
        if standing.client in rounds and standing.state != "approved" and may_go_on_without:
            rounds[standing.client] = 0  # it has left, and the status does not show when
        elif standing.rounds is not None:
            rounds[standing.client] = min(closed, standing.rounds)
    return rounds


def _find_largest_by_unit(costs_by_member: Iterable[Sequence[_Cost]]) -> list[SpendingBound]:
    by_unit: defaultdict[tuple[str, str], list[SpendingBound]] = defaultdict(list)
    for costs in costs_by_member:
        for unit in dict.fromkeys((terms.unit, terms.adjacency) for terms, _ in costs):
            by_unit[unit].append(_compose([cost for cost in costs if (cost[0].unit, cost[0].adjacency) == unit]))
    return [max(bounds, key=lambda bound: bound.epsilon) for bounds in by_unit.values()]


def _compose(costs: Sequence[_Cost]) -> SpendingBound:
    """Return a lower bound on the total ε of studies that protect the same unit.

    Gaussian mechanisms compose by adding μ², where μ is the parameter of Gaussian differential privacy. DP-SGD and
    sampled rounds have no μ, so such studies are not composed: the bound is only raised to the largest ε among those
    that have completed and have the bound's δ.
    """
    # The bound takes its terms (unit and δ) from the guarantee with the largest δ, which gives the smallest ε.
    terms = max((guarantee for guarantee, _ in costs), key=lambda guarantee: guarantee.delta)
    mu_squared = 0.0
    largest_other_epsilon = 0.0
    for guarantee, share in costs:
        is_gaussian = guarantee.epsilon_after(share=1.0) is not None  # only a mechanism with a μ returns a number
        if is_gaussian:
            mu_squared += share * gaussian_mu(guarantee.epsilon, guarantee.delta) ** 2
        elif share == 1 and guarantee.delta == terms.delta:
            largest_other_epsilon = max(largest_other_epsilon, guarantee.epsilon)
    if mu_squared:
        composed = gaussian_epsilon(math.sqrt(mu_squared), terms.delta)
    else:
        composed = 0.0
    return SpendingBound(max(composed, largest_other_epsilon), terms, len(costs))
