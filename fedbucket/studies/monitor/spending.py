"""Estimate the privacy budget that a consortium's studies have spent, for the coordinator's console.

Members' ledgers are private, so the estimate uses only each study's settings and its number of closed rounds.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from fedbucket.client.consortium.other_units import describe_other_units
from fedbucket.protocol.endings import DISCARDING
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu
from fedbucket.protocol.settings import FederationSettings, Guarantee
from fedbucket.studies.budget.budget_text import format_epsilon
from fedbucket.studies.monitor.overview import StudyDetails
from fedbucket.table_models.sums.plans import spent_share

_ROUNDING_TOLERANCE = 1e-6  # so that 1.99999999 is shown as 2.0, and not as 1.9
_Cost = tuple[Guarantee, float]  # a study's guarantee, and the share of it that its closed rounds have spent


@dataclass(frozen=True)
class SpendingBound:
    """A lower bound on the total ε of the studies that protect the same unit, for a member that answered every round.

    Attributes:
        terms: the guarantee that gives the bound its unit and δ.
        studies: the number of studies that were counted.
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
        proposed: a study to count as if it had run.
    """
    costs: defaultdict[str | None, list[_Cost]] = defaultdict(list)
    without_dp: defaultdict[str | None, list[str]] = defaultdict(list)
    units: defaultdict[str | None, dict[str, str]] = defaultdict(dict)  # of the studies that are not per person
    started = [(details.settings, _count_spent_rounds(details)) for details in studies if _has_started(details)]
    if proposed:
        started.append((proposed, proposed.total_rounds))
    for settings, rounds in started:
        if settings is None or settings.study is None:  # unreadable, or not a consortium's study
            continue
        if settings.guarantee is None:
            without_dp[settings.study.table].append(settings.name)
        elif rounds:
            costs[settings.study.table].append((settings.guarantee, spent_share(settings, range(rounds))))
            if not settings.protects_persons:
                units[settings.study.table][settings.name] = settings.guarantee.unit
    tables = costs.keys() | without_dp.keys()
    spendings = []
    for table in sorted(tables, key=lambda label: label or ""):  # None, the default table, comes first
        caveat = describe_other_units(units[table])
        totals = _compose_by_unit(costs[table])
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


def _count_spent_rounds(details: StudyDetails) -> int:
    assert details.status is not None, "only a readable study is counted"
    if details.status.finished in DISCARDING:  # a member need not have answered the discarded last round
        return max(0, details.status.round - 1)
    return details.status.round


def _compose_by_unit(costs: Sequence[_Cost]) -> tuple[SpendingBound, ...]:
    by_unit: defaultdict[tuple[str, str], list[_Cost]] = defaultdict(list)
    for guarantee, share in costs:
        by_unit[guarantee.unit, guarantee.adjacency].append((guarantee, share))
    return tuple(map(_compose, by_unit.values()))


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
