"""The guarantees that follow from the settings of secure aggregation, and the settings that are refused.

The threshold `t` is the number of clients whose answers are needed to remove a mask. The lattice is the grid of
fixed-point numbers to which updates are rounded. Its step is a power of two, and the setting `lattice` is the exponent.
A *word* is the integer that holds one such number.

By default, `masked_settings` has five clients, a quorum of four, one colluding client, and no differential privacy.
PRIVATE protects a whole client.
"""

from itertools import combinations, combinations_with_replacement, product

import numpy as np
import pytest

from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.masking.numbers import (
    FixedPoint,
    count_honest_clients,
    fixed_point_of,
    max_update_sum_norm,
    noise_share_sd,
    threshold,
)
from fedbucket.protocol.privacy.noise import noise_sd
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.secure_aggregation import SecureAggregation, min_honest_clients
from tests.support.federations.masked import FIVE_CLIENTS, masked_settings
from tests.support.settings import PRIVATE, federation_settings

TEN = [f"client-{number}" for number in range(10)]
EXAMPLE_DP = PRIVATE | {"unit": "example", "epsilon": 1.0}
UNIFORM = {"name": "fedavg", "weights": "uniform"}
LOW_ORDER_OR_NON_CANONICAL_KEYS = (
    "0" * 64,
    "01" + "0" * 62,
    "e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800",
    "f" * 64,
)


@pytest.mark.parametrize(
    ("clients", "quorum", "colluding", "expected"),
    [(10, 9, 1, 8), (10, 8, 1, 7), (5, 4, 1, 3), (10, 7, 1, 5), (10, 6, 1, 2), (10, 10, 0, 10), (3, 3, 1, 2)],
)
def test_number_of_honest_noise_shares(clients: int, quorum: int, colluding: int, expected: int) -> None:
    """`expected` is the fewest honest clients whose noise is in any sum that the parent can read."""
    t = SecureAggregation(colluding=colluding).best_threshold(clients, quorum)
    assert min_honest_clients(clients, quorum, colluding, t) == expected


def smallest_readable_sum(clients: int, quorum: int, colluding: int, t: int) -> int:
    """Return the fewest honest clients in any sum that a dishonest parent can read, if the threshold is `t`.

    The parent may show each honest client a different cohort, which lacks at most `clients - quorum` clients. Each
    honest client answers once. The sum over a set of honest clients can be read only if `t - colluding` honest answers
    count each client of that set as present, and as many count each other honest client as absent.
    """
    honest = range(clients - colluding)
    votes_needed = t - colluding
    max_absent = clients - quorum
    possible_absentees: list[set[int]] = []
    for size in range(max_absent + 1):
        possible_absentees += [set(absent) for absent in combinations(honest, size)]
    fewest = len(honest)
    # `views` has one entry per honest client: the set of clients that the parent showed to it as absent.
    for views in combinations_with_replacement(possible_absentees, len(honest)):
        absence_votes = [sum(client in absent for absent in views) for client in honest]
        # A client stays in the sum if too few answers count it as absent.
        presence_votes = [len(honest) - count for count in absence_votes if count < votes_needed]
        if presence_votes and min(presence_votes) >= votes_needed:
            fewest = min(fewest, len(presence_votes))
    return fewest


@pytest.mark.lengthy
@pytest.mark.parametrize("clients", range(3, 7))
def test_every_readable_sum_has_the_promised_noise(clients: int) -> None:
    for colluding, quorum in product(range(2), range(2, clients + 1)):
        secure = SecureAggregation(colluding=colluding)
        if not list(secure.contradictions(clients, quorum)):
            t = secure.best_threshold(clients, quorum)
            promised = min_honest_clients(clients, quorum, colluding, t)
            assert promised <= smallest_readable_sum(clients, quorum, colluding, t)


@pytest.mark.lengthy
@pytest.mark.parametrize("clients", range(4, 8))
def test_the_formula_holds_for_more_colluders_than_agreed(clients: int) -> None:
    for quorum in (clients - 1, clients):
        t = SecureAggregation().best_threshold(clients, quorum)
        for colluding in range(2, 2 * t - clients):
            promised = min_honest_clients(clients, quorum, colluding, t)
            assert promised <= smallest_readable_sum(clients, quorum, colluding, t)


def test_noise_share_and_lattice_step() -> None:
    settings = masked_settings(TEN, quorum=9, privacy=EXAMPLE_DP)
    assert count_honest_clients(settings) == 8
    assert threshold(settings) == 8
    sd_per_honest_client = noise_sd(settings, num_examples=1) / 8**0.5  # their 8 variances add up
    assert noise_share_sd(settings) == pytest.approx(sd_per_honest_client)
    # The default step is the power of two in (σ/128, σ/64], where σ is the standard deviation of one client's noise.
    assert 64 <= noise_share_sd(settings) / fixed_point_of(settings).step < 128
    assert fixed_point_of(settings).dtype == "U32"


def test_words_have_64_bits_without_dp() -> None:
    assert fixed_point_of(masked_settings()) == FixedPoint("U64", -32)


def test_sum_that_could_overflow_gets_64_bit_words() -> None:
    # A huge ε means tiny noise and therefore a tiny step, so that an update is a huge number of steps.
    settings = masked_settings(privacy=EXAMPLE_DP | {"epsilon": 1e12})
    assert fixed_point_of(settings).dtype == "U64"


def test_lattice_out_of_range_is_refused() -> None:
    default_exponent = fixed_point_of(masked_settings(privacy=EXAMPLE_DP)).exponent
    finer = masked_settings(privacy=EXAMPLE_DP, secure_aggregation={"colluding": 1, "lattice": default_exponent - 2})
    assert fixed_point_of(finer).exponent == default_exponent - 2
    for invalid_exponent in (default_exponent + 1, -60, -2000):
        settings = masked_settings(privacy=EXAMPLE_DP, secure_aggregation={"colluding": 1, "lattice": invalid_exponent})
        with pytest.raises(
            SettingsError, match=rf"lattice: expected from -\d+ to {default_exponent}, got {invalid_exponent}"
        ):
            mechanism_of(settings, "alder")


@pytest.mark.parametrize(
    ("sections", "expectation"),
    [
        ({"strategy": {"name": "median"}}, "needs individual updates, which secure aggregation hides"),
        ({"strategy": {"name": "trimmed-mean", "byzantine": 1}}, "needs individual updates"),
        ({"round": {"max_update_norm": 1.0}}, "cannot be checked"),
        ({"privacy": EXAMPLE_DP, "strategy": {"name": "fedavg", "weights": "precision"}}, "needs individual updates"),
        ({"privacy": EXAMPLE_DP, "strategy": UNIFORM}, 'needs strategy.weights = "examples"'),
        ({"privacy": PRIVATE}, 'needs strategy.weights = "uniform"'),
        ({"privacy": EXAMPLE_DP, "train": {"local_epochs": 2}}, "one step per round"),
        ({"privacy": EXAMPLE_DP | {"debias": "none"}}, 'debias = "exact"'),
        (
            {
                "privacy": EXAMPLE_DP | {"mechanism": "dp-sgd", "sampling_probability": 0.1},
                "secure_aggregation": {"lattice": -20},
            },
            "lattice: applies to shared noise",
        ),
        ({"secure_aggregation": {"colluding": 3}}, "two cohorts of one round could be unmasked"),
        ({"secure_aggregation": {"threshold": 5}}, "at most 4, the quorum"),
    ],
)
def test_incompatible_settings_are_refused(sections: dict[str, object], expectation: str) -> None:
    with pytest.raises(SettingsError, match=expectation):
        masked_settings(**sections)


def test_each_client_needs_a_valid_distinct_key() -> None:
    entries = [entry.model_dump(mode="json", exclude_none=True) for entry in masked_settings().client]
    alder, _birch, *others = entries
    with pytest.raises(SettingsError, match="the same one for birch, alder"):
        federation_settings(
            FIVE_CLIENTS, quorum=4, secure_aggregation={}, client=[alder | {"id": "birch"}, alder, *others]
        )
    with pytest.raises(SettingsError, match="is missing for alder"):
        federation_settings(
            FIVE_CLIENTS, quorum=4, secure_aggregation={}, client=[{"id": "alder", "examples": 1}, *entries[1:]]
        )
    with pytest.raises(SettingsError, match="which is missing"):
        federation_settings(FIVE_CLIENTS, quorum=4, client=entries)  # keys, but no [secure_aggregation] section
    for weak in LOW_ORDER_OR_NON_CANONICAL_KEYS:
        with pytest.raises(SettingsError, match="fedbucket keygen"):
            federation_settings(
                FIVE_CLIENTS, quorum=4, secure_aggregation={}, client=[alder | {"key": f"x25519:{weak}"}, *entries[1:]]
            )


def test_settings_with_keys_round_trip() -> None:
    settings = masked_settings()
    assert FederationSettings.from_bytes(settings.to_bytes(), "federation.json") == settings


def test_the_bound_on_a_sum_holds_for_the_worst_honest_clients() -> None:
    """Every client sends the largest update that clipping allows, all in the same direction, and adds its noise."""
    settings = masked_settings(privacy=PRIVATE, strategy=UNIFORM)
    generator = np.random.default_rng(0)
    elements = 500
    bound = max_update_sum_norm(settings, [1] * 5, elements)
    norms = []
    for _ in range(2000):
        # The five clients' independent noise adds up to √5 times the standard deviation of one.
        total = generator.standard_normal(elements) * noise_share_sd(settings) * np.sqrt(5)
        total[0] += 5 * PRIVATE["clip_norm"]
        norms.append(np.linalg.norm(total))
    assert max(norms) < bound < 1.7 * np.mean(norms)
    # A sum whose masks did not cancel is spread over the whole range of a word, and must far exceed the bound.
    largest_word_value = fixed_point_of(settings).step * 2**31  # a word is a signed 32-bit integer
    bound_per_element = bound / np.sqrt(elements)
    assert largest_word_value > 100 * bound_per_element


def test_without_noise_no_sum_is_refused() -> None:
    assert max_update_sum_norm(masked_settings(), [1] * 5, 500) == float("inf")
