"""Forecast a privacy ledger's ε after further rounds of a federation. Nothing is charged.

`genesis` is the entry that opened the ledger, and `charges` are the rounds that it has paid for. The ε "if masks fail"
is the weaker guarantee that remains if secure aggregation fails, so that only the client's own noise protects it.
"""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace

from fedbucket.client.ledger.chain import Charge, Genesis
from fedbucket.client.ledger.ledger import charge_for, events_of, require_same_unit
from fedbucket.client.ledger.round_account import spending_of
from fedbucket.client.privacy.accounting import PrivacyEvent, epsilon, epsilon_without_masks
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol.privacy.promise import can_cost_both_totals
from fedbucket.protocol.settings import ClientSettings, FederationSettings


def forecast(
    client: str, federation: FederationSettings, genesis: Genesis, charges: Sequence[Charge], delta: float
) -> dict[str, float | None]:
    """Return the number of unpaid rounds, and the ledger's ε after one more round and after all of them."""
    mechanism = mechanism_of(federation, client)
    if mechanism is not None:
        require_same_unit(genesis, f"the study {federation.name}", mechanism.privacy)
    paid_rounds = {charge.round for charge in charges if charge.settings_sha256 == federation.sha256}
    unpaid_rounds = [round_ for round_ in range(federation.total_rounds) if round_ not in paid_rounds]
    next_round = min(unpaid_rounds, default=0)  # if all rounds are paid, forecast one more at the cost of round 0

    # Training and evaluation normally read different rows, so only the larger of their total costs counts. Under an
    # outdated hold-out rule, a row can be used for both, so a consortium's study pays the sum of both totals.
    adds_both = federation.study is not None and can_cost_both_totals(federation)
    events_with_one_more = _events_after(client, federation, genesis, charges, [next_round], adds_both_totals=adds_both)
    events_with_all = _events_after(client, federation, genesis, charges, unpaid_rounds, adds_both_totals=adds_both)
    return {
        "rounds_left": len(unpaid_rounds),
        "epsilon_with_one_more_round": epsilon(events_with_one_more, delta),
        "epsilon_with_one_more_round_if_masks_fail": epsilon_without_masks(events_with_one_more, delta),
        "epsilon_with_all_rounds": epsilon(events_with_all, delta),
        "epsilon_with_all_rounds_if_masks_fail": epsilon_without_masks(events_with_all, delta),
    }


def describe_shortfall(
    client: ClientSettings,
    federation: FederationSettings,
    genesis: Genesis,
    charges: Sequence[Charge],
    first: int,
    *,
    adds_both_totals: bool = False,
) -> str | None:
    """Return a warning if the budget cannot pay for every round from `first` on; None if it can.

    Args:
        adds_both_totals: whether the evaluation rounds add to the training rounds, under an outdated hold-out rule.
    """
    budget = client.budget
    if budget is None:
        return None
    rounds = range(first, federation.total_rounds)

    def epsilon_after(num_rounds: int) -> float:
        events = _events_after(client.id, federation, genesis, charges, rounds[:num_rounds], adds_both_totals)
        return epsilon(events, budget.delta)

    needed = epsilon_after(len(rounds))
    if needed <= budget.epsilon:
        return None
    # A further round never lowers ε, so a binary search finds the most rounds that stay within the budget.
    round_counts = range(1, len(rounds))
    affordable = bisect_right(round_counts, budget.epsilon, key=epsilon_after)
    return (
        f"the privacy budget of {client.id} covers only {affordable} of the {len(rounds)} remaining rounds: all of "
        f"them would take {client.dataset!r} to ε = {needed:.4g} of {budget.epsilon:g} ({budget.in_words}). "
        f"{client.id} will skip the rest. Raise budget.epsilon, or ask the coordinator for a smaller ε"
    )


def _events_after(
    client: str,
    federation: FederationSettings,
    genesis: Genesis,
    charges: Sequence[Charge],
    rounds: Sequence[int],
    adds_both_totals: bool = False,
) -> list[PrivacyEvent]:
    """Return the ledger's events if `rounds` of the federation were charged too.

    Args:
        adds_both_totals: whether the evaluation rounds add to the training rounds, under an outdated hold-out rule.
    """
    planned = []
    for round_ in rounds:
        mechanism = mechanism_of(federation, client, round_)
        if mechanism is None:  # a study without differential privacy is not charged
            continue
        spending = spending_of(mechanism, round_)
        if adds_both_totals:
            spending = replace(spending, held_out=False)  # count an evaluation round as a training round
        # `previous` is normally the last entry's digest. This charge is never stored, so any such value will do.
        planned.append(charge_for(spending, previous=genesis.nonce))
    return events_of([*charges, *planned])
