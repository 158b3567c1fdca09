"""Compute how much of a client's privacy budget is spent, reserved for approved studies, and left.

A study's *share* of a budget is its μ² divided by the budget's μ², where μ is the parameter of Gaussian differential
privacy. Gaussian mechanisms compose by adding μ², so shares add up, which ε values do not.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from fedbucket.client.consortium.approvals import Approval, list_approvals
from fedbucket.client.consortium.bindings import find_bound_table
from fedbucket.client.consortium.budgets import dataset_for, plan_spending
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.other_units import describe_other_units, list_other_units
from fedbucket.client.ledger.chain import Charge
from fedbucket.client.ledger.entries import Entries
from fedbucket.client.ledger.holdout_rules import TrueBound, find_true_bound
from fedbucket.client.ledger.ledger import Ledger, charge_for, events_of, read_chains, require_same_unit
from fedbucket.client.ledger.open_metrics import describe_open_metrics, list_open_metrics
from fedbucket.client.ledger.shares import share_of_events
from fedbucket.client.ledger.without_dp import describe_without_dp, list_without_dp
from fedbucket.client.privacy.accounting import GaussianRelease, PrivacyEvent, compose, epsilon, epsilon_without_masks
from fedbucket.client.table_choice import find_table_name
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Opening, list_studies, proposal_key
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import FedbucketError, UpgradeNeeded
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu, if_masks_fail
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import Budget, ClientSettings, FederationSettings
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.protocol.stores import Store
from fedbucket.studies.budget.budget_text import format_left
from fedbucket.studies.members.member_access import study_store

_MAX_STUDIES = 100  # `count_further_studies` stops counting here


@dataclass(frozen=True)
class FurtherStudies:
    """The number of further studies that a budget allows, if each costs as much as the study named in `like`.

    The count stops at `_MAX_STUDIES`.
    """

    like: str
    count: int

    def __str__(self) -> str:
        if self.count == _MAX_STUDIES:
            amount = f"at least {self.count}"
        elif self.count == 0:
            amount = "no"
        else:
            amount = str(self.count)
        noun = "study" if self.count < 2 else "studies"
        return f"the budget allows {amount} more {noun} like {self.like}"


@dataclass(frozen=True)
class StudyCost:
    """The privacy cost that one study has spent or reserved in a ledger.

    Attributes:
        epsilon: the ε of this study alone; None if it has steps of DP-SGD, whose ε takes long to compute.
        share: its share of the budget; None if the ledger has steps of DP-SGD.
    """

    federation: str
    epsilon: float | None
    share: float | None


@dataclass(frozen=True)
class Balance:
    """The balance of one privacy ledger. Each ε is for the budget's unit and δ.

    Attributes:
        committed: the ε once all reserved rounds are charged too.
        reserved_rounds: by study, how many of its rounds are reserved and not yet charged.
        charged_rounds: by federation, how many rounds were charged.
        largest_next: the largest ε of one more study with Gaussian noise; None if the ledger has DP-SGD steps.
        without_dp: the federations and studies that used the same data without differential privacy.
        true_bound: the corrected ε if `spent` is too small; otherwise None. Under an outdated rule for holding out
            rows, a study's training and evaluation costs must be added up (see `holdout_rules`).
        tables: the tables that the ledger covers, by the names that the member gave them.
        spent_share, committed_share: `spent` and `committed` as shares of the budget; None with steps of DP-SGD.
        costs: each study's cost, in the order of the first charges. Their shares add up to `committed_share`.
        open_metrics: the private federations and studies that also shared metrics without noise.
        other_units: for a ledger per person, the unit of each study on the same data that another ledger pays for.
    """

    dataset: str
    budget: Budget
    spent: float
    spent_if_masks_fail: float | None
    committed: float
    reserved_rounds: dict[str, int]
    charged_rounds: dict[str, int]
    largest_next: float | None
    without_dp: tuple[str, ...] = ()
    true_bound: TrueBound | None = None
    tables: tuple[str, ...] = (DEFAULT_TABLE,)
    spent_share: float | None = None
    committed_share: float | None = None
    costs: tuple[StudyCost, ...] = ()
    open_metrics: tuple[str, ...] = ()
    other_units: dict[str, str] = field(default_factory=dict)

    @property
    def in_json(self) -> dict[str, Any]:
        """The fields that `--json` prints."""
        return {
            "dataset": self.dataset,
            "tables": list(self.tables),
            "unit": self.budget.unit,
            "adjacency": self.budget.adjacency,
            "delta": self.budget.delta,
            "epsilon_spent": self.spent,
            "epsilon_spent_if_masks_fail": self.spent_if_masks_fail,
            "epsilon_budget": self.budget.epsilon,
            "epsilon_with_reservations": self.committed,
            "epsilon_of_largest_next_study": self.largest_next,
            "share_spent": self.spent_share,
            "share_with_reservations": self.committed_share,
            "costs": [asdict(cost) for cost in self.costs],
            "reserved_rounds": self.reserved_rounds,
            "studies_without_dp": list(self.without_dp),
            "studies_with_open_metrics": list(self.open_metrics),
            "studies_of_other_units": self.other_units,
            "epsilon_true_bound": self.true_bound.epsilon if self.true_bound else None,
            "studies_with_outdated_holdout": list(self.true_bound.studies) if self.true_bound else [],
            "caveats": self.caveats,
        }

    @property
    def title(self) -> str:
        """The ledger's name, followed by its tables unless it covers only the default table."""
        if set(self.tables) <= {DEFAULT_TABLE}:
            return repr(self.dataset)
        noun = "table" if len(self.tables) == 1 else "tables"
        return f"{self.dataset!r} ({noun} {', '.join(self.tables)})"

    @property
    def caveats(self) -> list[str]:
        """Warnings of privacy loss that the total ε omits. Every output of the total must show them too."""
        caveats = (self.true_bound, describe_without_dp(self.without_dp), describe_open_metrics(self.open_metrics))
        return [str(caveat) for caveat in (*caveats, self.other_units_caveat) if caveat]

    @property
    def other_units_caveat(self) -> str | None:
        """The warning that a total per person leaves out the studies in `other_units`."""
        return describe_other_units(self.other_units)

    def __str__(self) -> str:
        return "; ".join([self.describe_total(), *self.caveats])

    def describe_total(self) -> str:
        """Describe the spent and the reserved ε, without the `caveats`."""
        unit = self.budget.in_words
        text = f"ε = {self.spent:.4g} of {self.budget.epsilon:g} is spent ({unit})"
        text += if_masks_fail(self.spent_if_masks_fail, unit)
        if self.reserved_rounds:
            text += f"; ε = {self.committed:.4g} with what is reserved for {', '.join(self.reserved_rounds)}"
        return text

    def describe_remainder(self) -> str:
        """Describe what is left. The next study's ε can exceed budget minus spent, because ε composes sublinearly."""
        if self.largest_next is None or self.committed_share is None:  # for example, after DP-SGD or sampled rounds
            return f"ε can still grow by {max(0.0, self.budget.epsilon - self.committed):.3g}"
        if self.largest_next == 0:
            return "nothing"
        return f"{format_left(self.committed_share)}, enough for one more study of up to ε = {self.largest_next:g}"


def read_balance(
    state: Store,
    dataset: str,
    budget: Budget,
    without_dp: Sequence[str] | None = None,
    *,
    client: ClientSettings | None = None,
) -> Balance:
    """Return the balance of a ledger; raises LedgerError if it is missing, damaged or of another unit.

    Args:
        without_dp: the studies that used these data without differential privacy; None reads them from `state`.
        client: the settings that declare which ledgers cover other persons; None if none does.
    """
    chain = Ledger(state, dataset).chain()
    require_same_unit(chain.genesis, "the budget", budget)  # raises only if the ledger was opened for another unit
    charges = list(chain.charges.values())
    reserved = chain.reserved_charges()
    events = events_of(charges)
    all_events = events_of([*charges, *reserved])
    spent = epsilon(events, budget.delta)
    committed = epsilon(all_events, budget.delta) if reserved else spent
    committed_share = share_of_events(all_events, budget)
    has_shares = committed_share is not None  # false, for example, with DP-SGD or sampled rounds
    if without_dp is None:
        without_dp = list_without_dp(state, dataset)
    other_units = {}
    if budget.unit == "person":
        other_units = list_other_units(read_chains(state, Entries(state)), dataset, client)
    return Balance(
        dataset=dataset,
        budget=budget,
        spent=spent,
        spent_if_masks_fail=epsilon_without_masks(events, budget.delta),
        committed=committed,
        reserved_rounds=dict(Counter(charge.federation for charge in reserved)),
        charged_rounds=dict(Counter(charge.federation for charge in charges)),
        largest_next=_largest_next_epsilon(all_events, budget),
        without_dp=tuple(without_dp),
        true_bound=find_true_bound(state, chain, budget.delta),
        spent_share=share_of_events(events, budget) if has_shares else None,
        committed_share=committed_share,
        open_metrics=tuple(list_open_metrics(state, chain)),
        costs=tuple(_list_costs([*charges, *reserved], budget, has_shares)),
        other_units=other_units,
    )


def _list_costs(charges: Sequence[Charge], budget: Budget, has_shares: bool) -> Iterator[StudyCost]:
    by_study: defaultdict[str, list[Charge]] = defaultdict(list)
    for charge in charges:
        by_study[charge.federation].append(charge)
    for study, study_charges in by_study.items():
        events = events_of(study_charges)
        share = share_of_events(events, budget)
        has_dp_sgd_steps = share is None  # their ε would take too long to compute
        study_epsilon = None if has_dp_sgd_steps else epsilon(events, budget.delta)
        yield StudyCost(study, study_epsilon, share if has_shares else None)


def read_balances(member: Member) -> list[Balance]:
    """Return the balance of each of a member's ledgers, in the order of `list_grants`."""
    balances = []
    for dataset, budget in list_grants(member).items():
        tables = list_ledger_tables(member.client.settings, dataset, budget)
        without_dp = list_studies_without_dp(member, tables)
        balance = read_balance(member.state, dataset, budget, without_dp, client=member.client.settings)
        balances.append(replace(balance, tables=tables))
    return balances


def list_ledger_tables(client: ClientSettings, dataset: str, budget: Budget) -> tuple[str, ...]:
    """Return the names of the tables that the ledger `dataset` pays for, in studies with this budget's unit."""
    names = []
    for name in client.list_tables():
        paying_ledger = dataset_for(client.with_table(name), budget)
        if paying_ledger == dataset:
            names.append(name)
    return tuple(names)


def list_studies_without_dp(member: Member, tables: Sequence[str] = ()) -> list[str]:
    """Return the studies that used a member's data without differential privacy.

    These are the studies that its private state records as such, and any approved study without privacy that has
    started.

    Args:
        tables: if given, count only the studies on these tables, or on tables that share a ledger with them.
    """
    client = member.client.settings
    table_names = tables or client.list_tables()
    ledgers = {client.with_table(name).dataset for name in table_names}
    names: set[str] = set()
    for ledger in ledgers:
        names.update(list_without_dp(member.state, ledger))
    for approval in _list_all_approvals(member):
        if not _has_started_without_dp(member, approval):
            continue
        approved_table = find_bound_table(member, approval.federation)
        # An approval from an earlier version records no table, and counts for the default table.
        ledger = approved_table.ledger if approved_table else client.dataset
        if not tables or ledger in ledgers:
            names.add(approval.federation)
    return sorted(names)


def _list_all_approvals(member: Member) -> list[Approval]:
    approvals: list[Approval] = []
    for membership in member.client.settings.consortium:
        approvals += list_approvals(member, membership.name)
    return approvals


def _has_started_without_dp(member: Member, approval: Approval) -> bool:
    opening = find(member.state, str(keys.Opening(approval.federation)), Opening)
    # The opening is the parent's record that the wait for approvals is over. `ready` lists the members taking part.
    if opening is None or member.id not in opening.ready:
        return False
    return read_settings(member.state, approval.federation).guarantee is None


def count_further_studies(member: Member, balance: Balance) -> FurtherStudies | None:
    """Return how many more studies the budget allows if each costs as much as the newest; None without a study.

    Reserved rounds count as spent.
    """
    client = member.client.settings
    settings = _find_newest_study(member, balance.dataset)
    if settings is None:
        return None
    chain = Ledger(member.state, balance.dataset).chain()
    committed_events = events_of([*chain.charges.values(), *chain.reserved_charges()])
    # These charges are built only to compute their cost, and are never written to the ledger.
    study_events = events_of(charge_for(spending, chain.last) for spending in plan_spending(client.id, settings))

    def epsilon_after(studies: int) -> float:
        repeated_events = study_events * studies
        return epsilon([*committed_events, *repeated_events], balance.budget.delta)

    # Accounting is slow, so find an upper limit by doubling, and then bisect.
    limit = 1
    while limit < _MAX_STUDIES and epsilon_after(limit) <= balance.budget.epsilon:
        limit = min(2 * limit, _MAX_STUDIES)
    # ε grows with the number of studies, so bisection finds how many candidates have an ε within the budget.
    candidates = range(1, limit + 1)
    affordable = bisect_right(candidates, balance.budget.epsilon, key=epsilon_after)
    return FurtherStudies(settings.name, affordable)


def _find_newest_study(member: Member, dataset: str) -> FederationSettings | None:
    """Return the settings of the newest study that lists this member and would be charged to the ledger `dataset`."""
    client = member.client.settings
    proposals = []
    for membership in client.consortium:
        with suppress(FedbucketError, OSError):  # an unreachable bucket is reported where the studies are listed
            store = study_store(member, membership.name)
            for name in list_studies(store, membership.name):
                with suppress(UpgradeNeeded):  # skip a study that needs a newer fedbucket
                    created = store.stat(proposal_key(name)).created
                    proposals.append((created, name, read_settings(store, name)))

    newest_first = sorted(proposals, reverse=True)
    for _, _, settings in newest_first:
        table = find_table_name(client, settings)
        if table is None or settings.guarantee is None:  # no ledger would be charged
            continue
        if settings.entry(client.id) is None:  # the study does not list this member
            continue
        if dataset_for(client.with_table(table), settings.guarantee) == dataset:
            return settings
    return None


def list_grants(member: Member) -> dict[str, Budget]:
    """Return the budget of each ledger, by the ledger's name.

    The budgets in client.toml come first. They are followed by the budgets that approvers granted for other privacy
    units with `--other-budget`. If a ledger has several grants, the newest counts.
    """
    client = member.client.settings
    tables = [client.with_table(name) for name in client.list_tables()]
    budgets = {table.dataset: table.budget for table in tables if table.budget}
    configured_ledgers = set(budgets)
    for approval in sorted(_list_all_approvals(member), key=lambda approval: approval.decided_at):
        if approval.other_budget is None:
            continue
        approved_table = find_bound_table(member, approval.federation)
        # An approval from an earlier version records no table, and counts for the default table.
        ledger = approved_table.ledger if approved_table else dataset_for(client, approval.other_budget)
        if ledger not in configured_ledgers:
            budgets[ledger] = approval.other_budget
    return budgets


def _largest_next_epsilon(events: list[PrivacyEvent], budget: Budget) -> float | None:
    """Return the largest ε of one more Gaussian study, rounded down to two decimals; None after other mechanisms.

    Gaussian mechanisms compose by adding μ² (Dong, Roth and Su, 2019).
    """
    multipliers = [event.noise_multiplier for event in events if isinstance(event, GaussianRelease)]
    has_other_mechanisms = len(multipliers) < len(events)
    if has_other_mechanisms:
        return None
    if not multipliers:
        return budget.epsilon
    budget_mu = gaussian_mu(budget.epsilon, budget.delta)
    committed_mu = compose(multipliers)
    mu_squared_left = budget_mu**2 - committed_mu**2
    if mu_squared_left <= 0:
        return 0.0
    largest = gaussian_epsilon(math.sqrt(mu_squared_left), budget.delta)
    return math.floor(100 * largest) / 100
