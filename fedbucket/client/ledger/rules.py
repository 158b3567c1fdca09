"""The rules by which a ledger refuses a charge or a reservation."""

import math
from collections.abc import Mapping, Sequence

from fedbucket.client.ledger.chain import (
    Chain,
    Charge,
    Charged,
    Genesis,
    Reservation,
)
from fedbucket.client.ledger.charges import Spending, events_of
from fedbucket.client.ledger.totals import compose_costs
from fedbucket.client.privacy.accounting import (
    epsilon,
    epsilon_without_masks,
)
from fedbucket.protocol.errors import BudgetExceeded, LedgerError
from fedbucket.protocol.privacy.guarantee import if_masks_fail
from fedbucket.protocol.settings import Budget, Guarantee
from fedbucket.tables.formats.normalising import name_key

_MULTIPLIER_TOLERANCE = 1e-11  # relative tolerance when two noise multipliers are compared


def require_same_unit(genesis: Genesis, what: str, other: Budget | Guarantee) -> None:
    """Raise LedgerError unless `other` has the ledger's unit and adjacency: the ε of different units do not add up.

    `genesis` is the ledger's first entry. `what` names `other` in the message.
    """
    if (genesis.unit, genesis.adjacency) != (other.unit, other.adjacency):
        raise LedgerError(
            f"the privacy ledger of {genesis.dataset!r} is for unit {genesis.unit} ({genesis.adjacency}), {what} is "
            f"for unit {other.unit} ({other.adjacency}); give the other unit a dataset name of its own"
        )


def require_same_person_column(chain: Chain, spending: Spending) -> None:
    """Raise LedgerError if earlier charges identified persons by another column: their costs would not add up."""
    # Later entries have passed this check, so compare only with the first charge. If nothing has been charged yet,
    # compare with the first reservation.
    entries: Mapping[str, Charge | Reservation] = chain.charges or chain.reservations
    if not entries:
        return
    first = next(iter(entries.values()))
    if first.person == spending.person:
        return
    # A site can declare that differently named columns of its tables identify the same persons.
    equivalent_columns = spending.same_persons  # their names, normalised by `name_key`
    if first.person and spending.person and name_key(first.person) in equivalent_columns:
        return
    raise LedgerError(
        f"the ledger of {chain.genesis.dataset!r} identifies a person by the column {first.person!r}, and "
        f"{spending.federation} by {spending.person!r}: agree on the same table.person. If these columns of two "
        "tables identify the same persons, declare each as its table's `person` in client.toml"
    )


def require_same_release(earlier: Charge, spending: Spending, events: Sequence[Charged]) -> None:
    """Raise LedgerError if the planned release differs from the one that `earlier` paid for."""
    subject = f"round {spending.round} of {spending.federation}"
    if not _same_events(earlier.events, events):  # another version of fedbucket calibrated differently
        raise LedgerError(
            f"{subject} is charged as {earlier.events}, and would be released as {events}; finish the study with "
            "the version that started it"
        )
    # An older version's charge names no model, and neither does a spending whose cost is only being checked.
    if earlier.model_sha256 is None or spending.model_sha256 is None:
        return
    if earlier.model_sha256 != spending.model_sha256:
        raise LedgerError(
            f"{subject} is charged for the global model with SHA-256 {earlier.model_sha256}, but now starts from "
            f"{spending.model_sha256}; nothing is released: the coordinator has replaced a model"
        )


def _same_events(earlier: Sequence[Charged], events: Sequence[Charged]) -> bool:
    """Return whether the events are equal, ignoring the noise multipliers' last digits, which vary between machines.

    The safety margin of the noise calibration (`sampled_loss.SAFETY_FACTOR`) is larger than this tolerance.
    """
    if len(earlier) != len(events):
        return False
    for paid, planned in zip(earlier, events, strict=True):
        if not math.isclose(paid.noise_multiplier, planned.noise_multiplier, rel_tol=_MULTIPLIER_TOLERANCE):
            return False
        with_equal_multiplier = paid.model_copy(update={"noise_multiplier": planned.noise_multiplier})
        if with_equal_multiplier != planned:  # another field differs
            return False
    return True


def check_reservations(budget: Budget, chain: Chain, charge: Charge) -> None:
    """Raise BudgetExceeded if an unreserved charge would use budget that is reserved for another study."""
    if chain.is_reserved(charge.settings_sha256, charge.round):
        return
    others = [reserved for reserved in chain.reserved_charges() if reserved.settings_sha256 != charge.settings_sha256]
    if others and not _can_pay(budget, chain, [*others, charge]):
        studies = ", ".join(sorted({other.federation for other in others}))
        raise BudgetExceeded(
            f"round {charge.round} of {charge.federation} needs budget that is reserved for {studies}; the budget is "
            f"ε = {budget.epsilon:g} ({budget.in_words})"
        )


def check_next_charge(budget: Budget, chain: Chain, charge: Charge) -> None:
    """Raise BudgetExceeded if one more charge would take the ledger beyond its budget."""
    if not _can_pay(budget, chain, [charge]):
        raise BudgetExceeded(_describe_excess(budget, [*chain.charges.values(), charge]))


def check_budget(budget: Budget, charges: list[Charge]) -> None:
    """Raise BudgetExceeded if these charges together exceed the budget."""
    if epsilon(events_of(charges), budget.delta) > budget.epsilon:
        raise BudgetExceeded(_describe_excess(budget, charges))


def _can_pay(budget: Budget, chain: Chain, new_charges: Sequence[Charge]) -> bool:
    costs = dict(chain.costs)  # a copy of each study's totals, which `add_to` changes in place
    for charge in new_charges:
        charge.add_to(costs)
    return compose_costs(costs.values(), budget.delta) <= budget.epsilon


def _describe_excess(budget: Budget, charges: list[Charge]) -> str:
    events = events_of(charges)
    spent = epsilon(events, budget.delta)
    # If the sites share the noise, also state the ε that holds if secure aggregation fails.
    masks_caveat = if_masks_fail(epsilon_without_masks(events, budget.delta), budget.in_words)
    return (
        f"round {charges[-1].round} of {charges[-1].federation} would take the privacy ledger to ε = {spent:.4g}, "
        f"but the budget is {budget.epsilon:g} ({budget.in_words}){masks_caveat}"
    )
