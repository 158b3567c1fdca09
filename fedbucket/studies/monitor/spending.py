"""What a consortium's studies have spent, as far as its coordinator can know. Members' ledgers are private."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from fedbucket.learners.sums.plans import spent_share
from fedbucket.protocol.endings import DISCARDING
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu
from fedbucket.protocol.settings import FederationSettings, Guarantee
from fedbucket.studies.budget.budget_text import format_epsilon
from fedbucket.studies.monitor.overview import StudyDetails

_Cost = tuple[Guarantee, float]  # a study's guarantee, and the share of it that its closed rounds have spent


@dataclass(frozen=True)
class SpendingBound:
    """A lower bound on the ε, for one unit, that a member has spent if it answered every round of some studies.

    Attributes:
        terms: the guarantee whose unit and δ apply.
        studies: the number of those studies.
    """

    epsilon: float
    terms: Guarantee
    studies: int

    def __str__(self) -> str:
        tenths = math.floor(10 * self.epsilon + 1e-6)  # round a lower bound down, but not 1.9999999 to 1.9
        return format_epsilon(f"{tenths / 10:.1f}", self.terms)


@dataclass(frozen=True)
class TableSpending:
    """The studies on one offered table.

    Attributes:
        table: its label; None for the tables that members joined with.
        totals: one for each unit, because the ε of different units do not add up.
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
    started = [(details.settings, _count_spent_rounds(details)) for details in studies if _has_started(details)]
    if proposed:
        started.append((proposed, proposed.total_rounds))
    for settings, rounds in started:
        if settings is None or settings.study is None:
            continue
        if settings.guarantee is None:
            without_dp[settings.study.table].append(settings.name)
        elif rounds:
            costs[settings.study.table].append((settings.guarantee, spent_share(settings, range(rounds))))
    tables = sorted(costs.keys() | without_dp.keys(), key=lambda table: table or "")
    return [TableSpending(table, _compose_by_unit(costs[table]), tuple(without_dp[table])) for table in tables]


def _has_started(details: StudyDetails) -> bool:
    status = details.status
    if status is None or status.waiting:
        return False
    return not status.finished or status.round > 0  # sites may have uploaded in a discarded round


def _count_spent_rounds(details: StudyDetails) -> int:
    assert details.status is not None, "only a readable study is counted"
    if details.status.finished in DISCARDING:  # its last round was closed without updates
        return max(0, details.status.round - 1)
    return details.status.round


def _compose_by_unit(costs: Sequence[_Cost]) -> tuple[SpendingBound, ...]:
    by_unit: defaultdict[tuple[str, str], list[_Cost]] = defaultdict(list)
    for guarantee, share in costs:
        by_unit[guarantee.unit, guarantee.adjacency].append((guarantee, share))
    return tuple(map(_compose, by_unit.values()))


def _compose(costs: Sequence[_Cost]) -> SpendingBound:
    """Return a lower bound on the total ε of studies that protect the same unit.

    Gaussian mechanisms compose by adding μ². DP-SGD has no μ, so its studies are not composed: the bound is only
    raised to the largest ε of any DP-SGD study that has completed at the same δ.
    """
    terms = max((guarantee for guarantee, _ in costs), key=lambda guarantee: guarantee.delta)
    mu_squared = 0.0
    other_epsilons = [0.0]
    for guarantee, share in costs:
        is_gaussian = guarantee.epsilon_after(1.0) is not None
        if is_gaussian:
            mu_squared += share * gaussian_mu(guarantee.epsilon, guarantee.delta) ** 2
        elif share == 1 and guarantee.delta == terms.delta:
            other_epsilons.append(guarantee.epsilon)
    if mu_squared:
        composed = gaussian_epsilon(math.sqrt(mu_squared), terms.delta)
    else:
        composed = 0.0
    return SpendingBound(max(composed, *other_epsilons), terms, len(costs))
