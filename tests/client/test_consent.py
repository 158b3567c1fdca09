"""A client refuses anything outside its agreement, names the offending setting, and writes nothing."""

from dataclasses import replace
from typing import Any

import pytest

from fedbucket.client import consent
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.settings import Budget, ClientSettings, FederationSettings
from tests.support.federations.federation import Federation
from tests.support.federations.masked import masked_settings
from tests.support.settings import PRIVATE, client_settings, federation_settings
from tests.support.stores.buckets import contents

PLAIN = federation_settings()
SHARED_METRICS = federation_settings(metrics={"share": "open"})
NOISED = federation_settings(privacy=PRIVATE)
LARGE_DELTA = federation_settings(privacy=PRIVATE | {"delta": 1e-2})  # ε = 8 at δ = 0.01 is ε = 12.87 at δ = 1e-5
DP_SGD = {"mechanism": "dp-sgd", "epsilon": 8.0, "clip_norm": 1.0, "sampling_probability": 1.0}
LARGE_DELTA_SGD = federation_settings(privacy=DP_SGD | {"delta": 1e-2})
PER_EXAMPLE_BUDGET = Budget(unit="example", adjacency="replace-one", epsilon=9.0, delta=1e-5)


def agreeing_to(settings: FederationSettings, **agreement: Any) -> ClientSettings:
    return client_settings("birch", settings, **agreement)


def at_delta(site_settings: ClientSettings, delta: float) -> ClientSettings:
    """Return the site's settings with a practically unlimited budget at this δ."""
    assert site_settings.budget is not None
    return site_settings.model_copy(
        update={"budget": site_settings.budget.model_copy(update={"delta": delta, "epsilon": 1e6})}
    )


# For each case: the federation's settings, birch's own settings, and a pattern that the refusal must match.
OBJECTIONS = {
    "settings that changed": (
        PLAIN,
        agreeing_to(PLAIN, settings_sha256="0" * 64),
        "settings_sha256 is pinned to 00000",
    ),
    "settings that were never pinned": (
        PLAIN,
        agreeing_to(PLAIN, settings_sha256=None),
        f"settings_sha256 is not pinned; to agree .* set it to {PLAIN.sha256}",
    ),
    "another mechanism": (
        PLAIN,
        agreeing_to(PLAIN, mechanisms=("dp-sgd",)),
        r"privacy.mechanism is 'none', but the agreement allows \['dp-sgd'\]",
    ),
    "too many rounds": (PLAIN, agreeing_to(PLAIN, max_rounds=2), "rounds is 3, but the agreement allows at most 2"),
    "too many examples": (
        PLAIN,
        agreeing_to(PLAIN, max_examples=49),
        "examples of birch is 50, but the agreement allows at most 49",
    ),
    "shared metrics": (
        SHARED_METRICS,
        agreeing_to(SHARED_METRICS, share_metrics=False),
        "metrics.share is 'open', but the agreement does not set share_metrics",
    ),
    "a roster without it": (
        federation_settings(("alder", "cedar")),
        agreeing_to(federation_settings(("alder", "cedar"))),
        r"birch is not on the roster: \['alder', 'cedar'\]",
    ),
    "more ε than it agreed to": (
        NOISED,
        agreeing_to(NOISED, max_epsilon=7.9),
        "privacy.epsilon is 8 .*unit: one client, replace-one.* but the agreement allows at most 7.9",
    ),
    "more ε at its own δ than it agreed to": (
        LARGE_DELTA,
        at_delta(agreeing_to(LARGE_DELTA, max_epsilon=12.8), 1e-5),
        r"privacy.epsilon is 8 .*δ = 0.01\), which is ε = 12\.87 at the budget's δ = 1e-05.* at most 12.8 ",
    ),
    "an ε that cannot be converted to its own δ": (
        LARGE_DELTA_SGD,
        at_delta(agreeing_to(LARGE_DELTA_SGD, max_epsilon=1e6), 1e-5),
        r"DP-SGD cannot convert that to the budget's δ = 1e-05: expected the same δ",
    ),
    "an ε that it never limited": (NOISED, agreeing_to(NOISED, max_epsilon=None), "max_epsilon is not set.* ε = 8"),
    "spending without a budget": (
        NOISED,
        agreeing_to(NOISED).model_copy(update={"budget": None}),
        r"no \[budget\]: add one to allow privacy spending",
    ),
    "another unit than that of its budget": (
        NOISED,
        agreeing_to(NOISED).model_copy(update={"budget": PER_EXAMPLE_BUDGET}),
        r"protects one client .*budget is for one example",
    ),
}


def open_first_round(settings: FederationSettings) -> Federation:
    """Return a federation whose first round has opened, and in which nobody has answered."""
    federation = Federation(settings).start()
    federation.offline = set(settings.roster)
    federation.deliver_all()
    return federation


def all_contents(federation: Federation) -> list[dict[str, bytes]]:
    buckets = [federation.parent_bucket, *federation.inboxes.values(), *federation.states.values()]
    return [contents(bucket) for bucket in buckets]


@pytest.mark.parametrize("what", OBJECTIONS)
def test_settings_outside_the_agreement_are_refused(what: str):
    settings, site_settings, message = OBJECTIONS[what]
    federation = open_first_round(settings)
    before = all_contents(federation)
    member = "birch" if "birch" in settings.roster else "alder"  # off the roster, birch borrows alder's stores
    client = replace(federation.client(member), settings=site_settings)
    with pytest.raises(ConsentRefused, match=message):
        client_rounds.train(client, "orchard", 0)
    with pytest.raises(ExceptionGroup) as caught:
        client_rounds.sweep(client)
    assert caught.group_contains(ConsentRefused, match=message)
    assert all_contents(federation) == before
    assert federation.learners[member].calls == []


def test_bucket_is_not_opened_without_an_agreement():
    federation = open_first_round(PLAIN)
    opened = []
    client = replace(
        federation.client("birch"),
        settings=ClientSettings(id="birch", data="data"),
        open_parent=lambda agreement: opened.append(agreement),
    )
    inbox = federation.inboxes["birch"]
    assert "orchard/inbox/000000.json" in contents(inbox)
    with pytest.raises(ConsentRefused, match=r"birch has no \[\[agreement\]\] on 'orchard'"):
        client_rounds.train(client, "orchard", 0)
    client_rounds.sweep(client)
    assert opened == []


def test_all_objections_are_listed_at_once():
    site_settings = agreeing_to(
        SHARED_METRICS, share_metrics=False, max_rounds=1, max_examples=1, settings_sha256=None, mechanisms=()
    )
    with pytest.raises(ConsentRefused) as caught:
        consent.check(site_settings, "orchard", SHARED_METRICS)
    assert len(str(caught.value).splitlines()) == 6  # a heading and five objections
    assert str(caught.value).startswith("birch does not agree to orchard; nothing was sent:")


@pytest.mark.parametrize(("delta", "epsilon"), [(1e-8, 10.3013), (1e-5, 8.0), (1e-2, 4.64656)])
def test_epsilon_is_converted_to_the_budgets_delta(delta: float, epsilon: float):
    """The expected values of ε come from the Gaussian DP curve, solved by bisection."""
    consent.check(at_delta(agreeing_to(NOISED, max_epsilon=epsilon * 1.0001), delta), "orchard", NOISED)
    with pytest.raises(ConsentRefused, match="max_epsilon"):
        consent.check(at_delta(agreeing_to(NOISED, max_epsilon=epsilon * 0.9999), delta), "orchard", NOISED)


def test_the_epsilon_if_masks_fail_is_limited_at_the_budgets_delta():
    settings = masked_settings(privacy=PRIVATE | {"unit": "example"})
    epsilon = epsilon_if_masks_fail(settings)
    assert epsilon is not None
    agreement = {"key": "env:KEY", "max_epsilon": 100.0}
    at_the_limit = agreeing_to(settings, max_epsilon_if_masks_fail=epsilon, **agreement)
    assert consent.check(at_the_limit, "orchard", settings) == at_the_limit.agreement[0]

    lower_limit = agreeing_to(settings, max_epsilon_if_masks_fail=0.999 * epsilon, **agreement)
    with pytest.raises(ConsentRefused, match="max_epsilon_if_masks_fail"):
        consent.check(lower_limit, "orchard", settings)
    with pytest.raises(ConsentRefused, match="max_epsilon_if_masks_fail"):
        consent.check(at_delta(at_the_limit, 1e-6), "orchard", settings)


def test_dp_sgd_with_a_smaller_delta_is_accepted():
    """A guarantee at δ = 1e-8 also holds at the budget's larger δ, so it needs no conversion."""
    strict = federation_settings(privacy=DP_SGD | {"delta": 1e-8})
    consent.check(at_delta(agreeing_to(strict), 1e-5), "orchard", strict)


def test_settings_of_another_federation_are_refused():
    other = federation_settings(name="apiary")
    site_settings = agreeing_to(other, federation="orchard")
    with pytest.raises(ConsentRefused, match="settings are for 'apiary', but the agreement is for 'orchard'"):
        consent.check(site_settings, "orchard", other)


@pytest.mark.parametrize("settings", [PLAIN, SHARED_METRICS, NOISED])
def test_settings_at_the_agreed_limits_are_accepted(settings: FederationSettings):
    limits = {"max_rounds": 3, "max_examples": 50}
    site_settings = agreeing_to(settings, **limits)
    assert consent.check(site_settings, "orchard", settings) == site_settings.agreement[0]
    federation = open_first_round(settings)
    client_rounds.train(replace(federation.client("birch"), settings=site_settings), "orchard", 0)
    assert federation.uploads().keys() == {str(keys.Answer("orchard", "birch", 0))}


def test_a_client_that_refused_takes_part_once_it_agrees():
    federation = open_first_round(PLAIN)
    refusing = replace(federation.client("birch"), settings=agreeing_to(PLAIN, max_rounds=1))
    with pytest.raises(ExceptionGroup):
        client_rounds.sweep(refusing)
    client_rounds.sweep(replace(refusing, settings=agreeing_to(PLAIN, max_rounds=3)))
    assert federation.uploads().keys() == {str(keys.Answer("orchard", "birch", 0))}
