"""Choose the privacy ledger that pays for a study, and estimate and reserve the study's cost."""

from bisect import bisect_right
from dataclasses import dataclass, replace
from itertools import product

from fedbucket.client.consortium.approvals import Approval, poll_has_ended
from fedbucket.client.consortium.member import Member
from fedbucket.client.ledger.chain import Chain, Charge
from fedbucket.client.ledger.ledger import Ledger, Spending, charge_for, events_of, read_chains
from fedbucket.client.ledger.round_account import spending_of
from fedbucket.client.ledger.shares import share_of_events
from fedbucket.client.privacy.accounting import PrivacyEvent, epsilon, epsilon_without_masks
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.client.table_choice import list_same_persons, select_table
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.privacy.promise import TotalEpsilon, can_cost_both_totals
from fedbucket.protocol.settings import Budget, ClientSettings, FederationSettings, Guarantee

# The name of a ledger may have at most 63 characters. A data set name that is longer than this is replaced by its
# hash, to leave room for a suffix such as "-example-replace-one".
_MAX_DATASET_NAME = 40


@dataclass(frozen=True)
class Cost:
    """The effect of a study on a ledger. Each ε is at the budget's δ, for the budget's unit.

    Attributes:
        spent: the ε of all charges so far.
        committed: the ε of the charges and of the other studies' reservations.
        after: the ε of the charges, those reservations and the rounds of this study that can still be charged.
        affordable_rounds: how many of the study's rounds, from the first, the budget can pay for.
        share: the fraction of the budget that this study takes. It is measured in the μ² of Gaussian DP, which adds up
            over studies. None if this study or another one in the ledger uses DP-SGD or sampled rounds.
        share_after: the fraction that all studies take together, including this one; None in the same case.
    """

    spent: float
    committed: float
    after: float
    affordable_rounds: int
    share: float | None = None
    share_after: float | None = None


def is_same_unit(budget: Budget | None, guarantee: Guarantee | Budget) -> bool:
    """Return whether a budget and a guarantee have the same unit and adjacency. Only then do privacy costs add up."""
    return budget is not None and (budget.unit, budget.adjacency) == (guarantee.unit, guarantee.adjacency)


def dataset_for(client: ClientSettings, guarantee: Guarantee | Budget) -> str:
    """Return the name of the ledger that pays for a guarantee.

    A data set has one ledger per privacy unit and adjacency. The name does not depend on the study, so a later approval
    for the same unit cannot start with a fresh budget.
    """
    if is_same_unit(client.budget, guarantee):
        return client.dataset
    return _name_unit_ledger(client.dataset, guarantee.unit, guarantee.adjacency)


def list_unit_ledgers(dataset: str) -> set[str]:
    """Return the names that a data set's ledgers can have, for any unit."""
    names = {dataset}
    for unit, adjacency in product(("example", "person", "client"), ("add-or-remove", "replace-one")):
        names.add(_name_unit_ledger(dataset, unit, adjacency))
    return names


def _name_unit_ledger(dataset: str, unit: str, adjacency: str) -> str:
    if len(dataset) <= _MAX_DATASET_NAME:
        stem = dataset
    else:
        stem = sha256(dataset.encode())[:16]
    if adjacency == "replace-one":
        return f"{stem}-{unit}-replace-one"
    return f"{stem}-{unit}"


def ledger_for(client: ClientSettings, settings: FederationSettings) -> str:
    """Return the ledger that a study on the selected table is charged to.

    A study without differential privacy is not charged, but is recorded beside the table's own ledger.
    """
    if settings.guarantee:  # with differential privacy
        return dataset_for(client, settings.guarantee)
    return client.dataset


def paying_settings(client: ClientSettings, settings: FederationSettings, other: Budget | None) -> ClientSettings:
    """Return the client's settings with the study's table selected, and with the ledger and budget to charge.

    Args:
        other: the separate budget that an approver granted, if the client's own budget is for another unit.

    Raises:
        ConsentRefused: the client offers no table under the study's label, or has no budget for the study's unit.
    """
    client = select_table(client, settings)
    guarantee = settings.guarantee
    if guarantee is None or is_same_unit(client.budget, guarantee):
        return client
    if not is_same_unit(other, guarantee):
        raise ConsentRefused(
            f"{settings.name} protects {guarantee.in_words}, and {client.id} has no budget for that unit"
        )
    return client.model_copy(update={"dataset": dataset_for(client, guarantee), "budget": other})


def plan_spending(client: str, settings: FederationSettings, chain: Chain | None = None) -> list[Spending]:
    """Return the privacy cost of each round of a study; empty without differential privacy.

    Normally, a row is either a training row or a held-out row, so only the larger of the training and evaluation
    totals counts. Older rules for choosing held-out rows let one row affect both sets (see `can_cost_both_totals`).
    The evaluation rounds are then planned as training rounds, so that all costs add up.

    Args:
        chain: the ledger's entries. If an earlier version has already reserved or charged this study with separate
            totals there, the totals stay separate.
    """
    spendings = []
    for round_ in range(settings.total_rounds):
        mechanism = mechanism_of(settings, client, round_)
        if mechanism is not None:
            spendings.append(spending_of(mechanism, round_))

    has_separate_totals = False
    if chain:
        charges = [*chain.charges.values(), *chain.reserved_charges()]
        has_separate_totals = any(charge.held_out for charge in charges if charge.settings_sha256 == settings.sha256)
    if has_separate_totals or not can_cost_both_totals(settings):
        return spendings
    return [replace(spending, held_out=False) for spending in spendings]


def list_charged_events(client: str, settings: FederationSettings) -> list[PrivacyEvent]:
    """Return the releases that a ledger counts for all rounds of a private study."""
    spendings = plan_spending(client, settings)
    # A charge names the digest of the previous ledger entry. These charges are never stored, so any digest will do.
    return events_of(charge_for(spending, previous=settings.sha256) for spending in spendings)


def compute_total_epsilon(client: str, settings: FederationSettings, delta: float) -> TotalEpsilon:
    """Return the ε of the charges that a private study adds to a ledger, at the δ of its budget."""
    events = list_charged_events(client, settings)
    return TotalEpsilon(epsilon(events, delta), epsilon_without_masks(events, delta), delta)


def estimate_cost(
    ledger: Ledger | None, budget: Budget, client: str, settings: FederationSettings, round_limit: int | None = None
) -> Cost:
    """Return a study's effect on a ledger, or on a new one if `ledger` is None. Nothing is written.

    Args:
        round_limit: how many rounds, from the first, the client may release; None for all. With 0, only the rounds that
            it has paid for count.
    """
    chain = ledger.chain() if ledger else None
    charges = []
    reserved = []  # the charges reserved for other studies
    if chain:
        charges = list(chain.charges.values())
        reserved = [charge for charge in chain.reserved_charges() if charge.settings_sha256 != settings.sha256]
    paid = [charge for charge in charges if charge.settings_sha256 == settings.sha256]
    paid_rounds = {charge.round for charge in paid}
    # The planned charges are never stored, so any digest will do as `previous`.
    planned = [charge_for(spending, previous=settings.sha256) for spending in plan_spending(client, settings, chain)]

    def list_unpaid(rounds: int | None) -> list[Charge]:
        return [charge for charge in planned[:rounds] if charge.round not in paid_rounds]

    def events_after(rounds: int | None) -> list[PrivacyEvent]:
        return events_of([*charges, *reserved, *list_unpaid(rounds)])

    def epsilon_after(rounds: int | None) -> float:
        return epsilon(events_after(rounds), budget.delta)

    final_epsilon = epsilon_after(len(planned))
    affordable_rounds = len(planned)
    if final_epsilon > budget.epsilon:
        # A further round never lowers ε, so a binary search can count the affordable entries of 1, 2, 3, …
        # That count equals the largest affordable number of rounds.
        round_counts = range(1, len(planned))
        affordable_rounds = bisect_right(round_counts, budget.epsilon, key=epsilon_after)
    share_after = share_of_events(events_after(round_limit), budget)
    share = None
    if share_after is not None:
        share = share_of_events(events_of([*paid, *list_unpaid(round_limit)]), budget)
    return Cost(
        spent=epsilon(events_of(charges), budget.delta),
        committed=epsilon_after(rounds=0),
        after=final_epsilon if round_limit is None else epsilon_after(round_limit),
        affordable_rounds=affordable_rounds,
        share=share,
        share_after=share_after,
    )


def reserve_cost(member: Member, settings: FederationSettings, approval: Approval) -> None:
    """Reserve the approved rounds of a study in the ledger that pays; raises BudgetExceeded, LedgerError."""
    payer = paying_settings(member.client.settings, settings, approval.other_budget)
    if settings.uses_dp and payer.budget is not None:  # only a study with DP has a cost
        planned = plan_spending(member.id, settings)[: approval.rounds]  # a limit of None approves all rounds
        # A ledger refuses a study with a different person column, unless the site has declared that both columns
        # identify the same persons.
        same_persons = list_same_persons(payer)
        spendings = [replace(spending, same_persons=same_persons) for spending in planned]
        Ledger(member.state, payer.dataset, member.client.entries).reserve(payer.budget, spendings)


def free_reservations(member: Member) -> bool:
    """End the reservations of all ended, withdrawn and expired studies, and return whether any reservation remains."""
    has_reservation = False
    for chain in read_chains(member.state, member.client.entries):
        for digest, reservation in chain.reservations.items():
            if poll_has_ended(member, reservation.federation):
                Ledger(member.state, chain.genesis.dataset, member.client.entries).end_reservation(digest)
            else:
                has_reservation = True
    return has_reservation
