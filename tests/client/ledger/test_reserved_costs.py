"""Charges and reservations add up in μ², and a study pays only for the costlier of its training and its evaluation.

The budget has μ² = 1, so that a release with the noise multiplier z costs the share 1/z² of it.
"""

import json
import math
from dataclasses import replace

import pytest
from dp_accounting import get_epsilon_gaussian, get_sigma_gaussian

from fedbucket.client.ledger.charges import Spending, events_of
from fedbucket.client.ledger.forecast import describe_shortfall, forecast
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.ledger.round_account import spending_of
from fedbucket.client.ledger.shares import share_of_epsilon, share_of_events
from fedbucket.client.ledger.totals import NO_COST, compose_costs, count_events
from fedbucket.client.privacy.accounting import GaussianRelease, SampledSteps, epsilon
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import BudgetExceeded, LedgerError
from fedbucket.protocol.settings import Budget
from tests.support.data.tables import PATIENTS, PRIVACY, schema, table_settings
from tests.support.federations.masked import masked_settings
from tests.support.settings import PRIVATE, client_settings, federation_settings

DELTA = 1e-5


def epsilon_of(share):
    return get_epsilon_gaussian(1 / math.sqrt(share), DELTA)


BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=epsilon_of(1.0001), delta=DELTA)
LARGE_BUDGET = BUDGET.model_copy(update={"epsilon": 50.0})
OUTDATED = schema(PATIENTS, holdout="divided")
STUDY_COST = get_sigma_gaussian(4.0, DELTA) ** -2  # of `PRIVACY`


def digest(study):
    return sha256(study.encode())


def spend(study, round_, share, **fields):
    return Spending(study, digest(study), round_, "test", (GaussianRelease(share**-0.5),), **fields)


def list_reserved(ledger):
    return [(charge.federation, charge.round) for charge in ledger.chain().reserved_charges()]


@pytest.mark.parametrize(
    ("training", "evaluation", "counted"),
    [([0.1, 0.1, 0.1], [0.25], 0.3), ([0.1, 0.1], [0.25], 0.25), ([0.25], [0.1] * 3, 0.3)],
)
def test_costlier_of_training_and_evaluation_counts(ledger, training, evaluation, counted):
    for round_, share in enumerate(training + evaluation):
        ledger.charge(BUDGET, spend("first", round_, share, held_out=round_ >= len(training)))
    chain = ledger.chain()
    assert compose_costs(chain.costs.values(), DELTA) == pytest.approx(epsilon_of(counted))
    assert epsilon(events_of(iter(chain.charges.values())), DELTA) == pytest.approx(epsilon_of(counted))
    both = chain.costs[digest("first")].with_both_totals()
    assert both.training.mu_squared == pytest.approx(sum(training + evaluation))
    assert compose_costs([both], DELTA) == pytest.approx(epsilon_of(sum(training + evaluation)))


def test_training_counts_if_both_cost_the_same():
    training = GaussianRelease(2.0)
    cost = NO_COST.plus([training], held_out=False).plus([GaussianRelease(4.0)] * 4, held_out=True)
    assert count_events([cost]) == [(training, 1)]


def test_reservation_keeps_its_budget_until_it_ends(ledger):
    ledger.reserve(BUDGET, [spend("first", round_, 0.2) for round_ in range(3)])
    with pytest.raises(BudgetExceeded, match="reserved for first"):
        ledger.charge(BUDGET, spend("second", 0, 0.41))
    with pytest.raises(BudgetExceeded):
        ledger.reserve(BUDGET, [spend("second", 0, 0.41)])
    ledger.check(BUDGET, spend("second", 0, 0.4))

    ledger.charge(BUDGET, spend("first", 0, 0.2))
    for _ in range(2):
        ledger.end_reservation(digest("first"))
    assert ledger.chain().ever_reserved == {"first"}
    assert ledger.chain().length == 4
    ledger.charge(BUDGET, spend("second", 0, 0.8))


def test_reservation_needs_room_beside_earlier_charges(ledger):
    ledger.charge(BUDGET, spend("first", 0, 0.6))
    with pytest.raises(BudgetExceeded):
        ledger.reserve(BUDGET, [spend("second", 0, 0.41)])
    ledger.reserve(BUDGET, [spend("second", 0, 0.4)])


def test_reservation_keeps_only_the_costlier_of_training_and_evaluation(ledger):
    ledger.reserve(BUDGET, [spend("first", 0, 0.6), spend("first", 1, 0.3, held_out=True)])
    with pytest.raises(BudgetExceeded, match="reserved for first"):
        ledger.charge(BUDGET, spend("second", 0, 0.41))
    ledger.charge(BUDGET, spend("second", 0, 0.4))


def test_only_rounds_after_the_last_charge_stay_reserved(ledger):
    shares = [0.1, 0.1, 0.1, 0.2, 0.2]
    ledger.reserve(BUDGET, [spend("first", round_, share) for round_, share in enumerate(shares)])
    assert list_reserved(ledger) == [("first", round_) for round_ in range(5)]
    ledger.charge(BUDGET, spend("first", 1, 0.1))
    assert list_reserved(ledger) == [("first", round_) for round_ in (2, 3, 4)]
    assert epsilon(events_of(ledger.chain().reserved_charges()), DELTA) == pytest.approx(epsilon_of(0.5))


def test_reserved_round_is_paid_although_a_restored_charge_took_the_room_of_another_study(ledger):
    ledger.reserve(BUDGET, [spend("first", 0, 0.4), spend("first", 1, 0.1)])
    ledger.reserve(BUDGET, [spend("second", 0, 0.4)])
    for _ in range(2):
        ledger.restore(spend("lost", 0, 0.5))
    with pytest.raises(BudgetExceeded, match="reserved for second"):
        ledger.charge(BUDGET, spend("first", 2, 0.4))
    ledger.charge(BUDGET, spend("first", 0, 0.4))
    assert [charge.mechanism for charge in ledger.charges(digest("lost"))] == ["restored"]


def test_reservation_counts_a_paid_round_once_and_is_written_once(ledger):
    ledger.charge(BUDGET, spend("first", 0, 0.5))
    for spendings in ([], *[[spend("first", 0, 0.5), spend("first", 1, 0.5)]] * 2):
        ledger.reserve(BUDGET, spendings)
    assert list_reserved(ledger) == [("first", 1)]
    assert ledger.chain().length == 3


def test_reservation_may_use_the_budget_to_the_last_digit(ledger):
    spending = spend("first", 0, 0.25)
    ledger.reserve(BUDGET.model_copy(update={"epsilon": epsilon(spending.events, DELTA)}), [spending])
    assert list_reserved(ledger) == [("first", 0)]


def test_charge_may_use_the_budget_to_the_last_digit(ledger):
    spending = spend("first", 0, 0.25)
    needed = epsilon(spending.events, DELTA)
    with pytest.raises(BudgetExceeded):
        ledger.charge(BUDGET.model_copy(update={"epsilon": math.nextafter(needed, 0)}), spending)
    entry = ledger.charge(BUDGET.model_copy(update={"epsilon": needed}), spending)
    assert list(ledger.chain().charges) == [entry]


@pytest.mark.parametrize("is_reserved_as_held_out", [False, True])
def test_evaluation_is_charged_as_it_was_reserved(ledger, is_reserved_as_held_out):
    ledger.reserve(BUDGET, [spend("first", 0, 0.3), spend("first", 1, 0.3, held_out=is_reserved_as_held_out)])
    ledger.charge(BUDGET, spend("first", 1, 0.3, held_out=True))
    assert [charge.held_out for charge in ledger.charges(digest("first"))] == [is_reserved_as_held_out]


def test_reservation_needs_the_unit_of_the_ledger(ledger):
    with pytest.raises(LedgerError, match="unit"):
        ledger.reserve(BUDGET.model_copy(update={"adjacency": "replace-one"}), [spend("first", 0, 0.1)])


@pytest.mark.parametrize("is_reserved", [False, True])
def test_all_studies_identify_persons_alike(ledger, is_reserved):
    def enter(study, **fields):
        spending = spend(study, 0, 0.1, **fields)
        return ledger.reserve(BUDGET, [spending]) if is_reserved else ledger.charge(BUDGET, spending)

    enter("first", person="id")
    for fields in ({"person": "patient"}, {"person": None, "same_persons": frozenset({"id"})}):
        with pytest.raises(LedgerError, match="identifies a person"):
            enter("second", **fields)
    enter("second", person="id")
    enter("third", person="patient", same_persons=frozenset({"id", "patient"}))


def test_rows_without_persons_do_not_add_up_with_persons(ledger):
    ledger.charge(BUDGET, spend("first", 0, 0.1))
    with pytest.raises(LedgerError, match="identifies a person"):
        ledger.charge(BUDGET, spend("second", 0, 0.1, person="id", same_persons=frozenset({"id"})))


def test_charged_round_keeps_its_model_and_its_noise(ledger):
    spending = spend("first", 0, 0.25, model_sha256="a" * 64)
    entry = ledger.charge(BUDGET, spending)
    assert ledger.charge(BUDGET, replace(spending, model_sha256=None)) == entry
    for changes in (
        {"model_sha256": "b" * 64},
        {"events": (GaussianRelease(2.0 * (1 + 1.5e-11)),)},
        {"events": (GaussianRelease(2.0, shared_by=2),)},
        {"events": (GaussianRelease(2.0),) * 2},
    ):
        with pytest.raises(LedgerError, match="is charged"):
            ledger.charge(BUDGET, replace(spending, **changes))


def test_charge_without_a_model_pays_for_any_model(ledger):
    entry = ledger.charge(BUDGET, spend("first", 0, 0.25))
    assert ledger.charge(BUDGET, spend("first", 0, 0.25, model_sha256="a" * 64)) == entry


def test_refusal_names_the_round_that_does_not_fit(ledger):
    ledger.charge(BUDGET, spend("first", 0, 0.5))
    with pytest.raises(BudgetExceeded, match=f"round 7 of second .* ε = {epsilon_of(1.5):.4g}"):
        ledger.charge(BUDGET, spend("second", 7, 1.0))


@pytest.mark.parametrize("shared_by", [1, 2])
def test_entry_stores_the_number_of_sharing_sites_unless_it_is_one(ledger, shared_by):
    events = (GaussianRelease(2.0, shared_by),)
    ledger.charge(BUDGET, replace(spend("first", 0, 1.0), events=events))
    (stored,) = json.loads(ledger.state.read(str(keys.LedgerEntry("data", 1))))["events"]
    assert ("shared_by" in stored) == (shared_by > 1)
    assert events_of(Ledger(ledger.state, "data").charges(digest("first"))) == list(events)


def test_shares_are_fractions_of_mu_squared():
    budget = BUDGET.model_copy(update={"epsilon": epsilon_of(4.0)})
    assert share_of_events([GaussianRelease(1.0), GaussianRelease(3.0)], budget) == 0.2777778  # (1 + 1/9)/4
    assert share_of_epsilon(epsilon_of(1.0), DELTA, budget) == 0.25
    assert share_of_events([GaussianRelease(1.0), SampledSteps(0.5, 1.0, 1)], budget) is None
    assert share_of_epsilon(1.0, DELTA, budget.model_copy(update={"epsilon": 1e13})) is None


def test_forecast_adds_the_unpaid_rounds(ledger):
    settings = masked_settings(rounds=4, privacy=PRIVACY)
    ledger.charge(BUDGET, spend("other", 1, 0.1))
    ledger.charge(BUDGET, replace(spend("orchard", 0, 0.2), settings_sha256=settings.sha256))
    genesis, charges, _ = ledger.read()
    honest = 3
    assert forecast("alder", settings, genesis, charges, DELTA) == pytest.approx(
        {
            "rounds_left": 3,
            "epsilon_with_one_more_round": epsilon_of(0.3 + STUDY_COST / 4),
            "epsilon_with_one_more_round_if_masks_fail": epsilon_of(0.3 + honest * STUDY_COST / 4),
            "epsilon_with_all_rounds": epsilon_of(0.3 + 3 * STUDY_COST / 4),
            "epsilon_with_all_rounds_if_masks_fail": epsilon_of(0.3 + honest * 3 * STUDY_COST / 4),
        }
    )
    assert forecast("alder", federation_settings(), genesis, charges, DELTA)[
        "epsilon_with_all_rounds"
    ] == pytest.approx(epsilon_of(0.3))
    with pytest.raises(LedgerError, match="unit"):
        forecast("alder", federation_settings(privacy=PRIVATE), genesis, charges, DELTA)


@pytest.mark.parametrize("is_finished", [False, True])
def test_one_more_round_is_the_first_unpaid_one_or_else_round_zero(ledger, is_finished):
    settings = table_settings(rounds=3)
    spendings = [spending_of(mechanism_of(settings, "a", round_), round_) for round_ in range(settings.total_rounds)]
    shares = [spending.events[0].noise_multiplier ** -2 for spending in spendings]
    assert shares[0] not in shares[1:]
    expected = shares[0]
    if is_finished:
        for spending in spendings:
            ledger.charge(LARGE_BUDGET, spending)
        expected += STUDY_COST
    genesis, charges, _ = ledger.read()
    predicted = forecast("a", settings, genesis, charges, DELTA)["epsilon_with_one_more_round"]
    assert predicted == pytest.approx(epsilon_of(expected))


def test_budget_that_equals_the_forecast_has_no_shortfall(ledger):
    settings = federation_settings(rounds=5, privacy=PRIVACY)
    genesis = ledger.chain().genesis
    needed = forecast("alder", settings, genesis, [], DELTA)["epsilon_with_all_rounds"]
    budget = BUDGET.model_copy(update={"epsilon": needed})
    client = client_settings("alder", settings).model_copy(update={"budget": budget})
    assert describe_shortfall(client, settings, genesis, [], first=0) is None


@pytest.mark.parametrize("affordable", [0, 1, 2, 3, 4])
def test_shortfall_counts_the_affordable_rounds(ledger, affordable):
    settings = federation_settings(rounds=5, privacy=PRIVACY)
    budget = BUDGET.model_copy(update={"epsilon": epsilon_of((affordable + 0.5) * STUDY_COST / 5)})
    client = client_settings("alder", settings).model_copy(update={"budget": budget})
    warning = describe_shortfall(client, settings, ledger.chain().genesis, [], first=1)
    if affordable == 4:
        assert warning is None
    else:
        assert f"only {affordable} of the 4 remaining" in warning


def test_outdated_holdout_rule_needs_both_totals(ledger):
    settings = table_settings(table=OUTDATED)
    client = client_settings("a", settings)
    genesis = ledger.chain().genesis
    assert forecast("a", settings, genesis, [], DELTA)["epsilon_with_all_rounds"] == pytest.approx(4.0)
    assert describe_shortfall(client, settings, genesis, [], first=0) is None
    warning = describe_shortfall(client, settings, genesis, [], first=0, adds_both_totals=True)
    assert f"ε = {epsilon_of(2 * STUDY_COST):.4g}" in warning


@pytest.mark.parametrize("unpaid", [1, 6])
def test_consortium_forecasts_both_totals_under_an_outdated_holdout_rule(ledger, unpaid):
    settings = table_settings(
        name="cardio.old", table=OUTDATED, study={"purpose": "A test.", "members_sha256": "0" * 64}
    )
    spendings = [spending_of(mechanism_of(settings, "a", round_), round_) for round_ in range(settings.total_rounds)]
    for spending in spendings[:-unpaid]:
        ledger.charge(LARGE_BUDGET, replace(spending, held_out=False))
    genesis, charges, _ = ledger.read()
    predicted = forecast("a", settings, genesis, charges, DELTA)
    shares = [spending.events[0].noise_multiplier ** -2 for spending in spendings]
    assert predicted["epsilon_with_one_more_round"] == pytest.approx(epsilon_of(sum(shares[: len(charges) + 1])))
    assert predicted["epsilon_with_all_rounds"] == pytest.approx(epsilon_of(2 * STUDY_COST))
