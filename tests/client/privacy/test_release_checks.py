"""A mechanism refuses an impossible release before it is charged, and describes a possible one correctly.

A value fits the lattice up to 2³¹ times the noise's sd, rounded down to a power of two.
"""

import math
from dataclasses import replace

import numpy as np
import pytest

from fedbucket.client.privacy.accounting import GaussianRelease, SampledSteps
from fedbucket.client.privacy.mechanisms import Mechanism, mechanism_of
from fedbucket.client.privacy.noise import LARGEST_NORMAL
from fedbucket.client.privacy.noise_level import estimate_noise_level
from fedbucket.protocol.errors import PrivacyError, SettingsError
from tests.support.data.tables import PRIVACY, table_settings
from tests.support.federations.masked import masked_settings
from tests.support.settings import PRIVATE, federation_settings

DP_SGD = {"mechanism": "dp-sgd", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 2.0, "sampling_probability": 1.0}
SELF_TUNING = {"name": "fedadam", "learning_rate": 0.015, "self_tuning": True}


def make_mechanism(privacy, **sections):
    return mechanism_of(federation_settings(privacy=privacy, **sections), "alder")


def with_metric_noise(multiplier):
    """Return alder's mechanism in a study whose settings skip the validation, which refuses extreme multipliers."""
    roster = [{"id": name, "examples": 9, "validation_examples": size} for name, size in [("alder", 5), ("birch", 100)]]
    mechanism = make_mechanism(PRIVACY, client=roster, metrics={"share": "noised", "noise_multiplier": 10.0})
    metrics = mechanism.settings.metrics.model_copy(update={"noise_multiplier": multiplier})
    return replace(mechanism, settings=mechanism.settings.model_copy(update={"metrics": metrics}))


def assert_limit_lies_between(allowed, refused):
    allowed.check(dimension=1)
    with pytest.raises(ValueError, match="noise"):
        refused.check(dimension=1)


def test_largest_table_sum_must_fit_the_lattice():
    mechanism = mechanism_of(table_settings(examples=800), "a")  # the table may grow to 3,200 rows
    assert_limit_lies_between(*(replace(mechanism, event=GaussianRelease(z)) for z in (2**-19, 2**-20)))


def test_largest_sites_gradients_must_fit_the_lattice():
    mechanism = make_mechanism(DP_SGD)  # 100 gradients of norm 2, and the sd 2z
    assert_limit_lies_between(*(replace(mechanism, event=SampledSteps(1.0, z, 1)) for z in (2**-24, 2**-25)))


def test_update_must_fit_the_lattice_of_a_sites_own_noise():
    mechanism = make_mechanism(PRIVATE)  # the norm 1, and the sd 2z/√4
    assert_limit_lies_between(*(replace(mechanism, event=GaussianRelease(z, 4)) for z in (2**-30.9, 2**-31.1)))


def test_step_of_the_masked_words_must_suit_the_noise():
    settings = masked_settings(privacy=PRIVACY)
    # Copying skips the validation, which refuses this step too.
    coarse = settings.secure_aggregation.model_copy(update={"lattice": 0})
    with pytest.raises(SettingsError, match=r"secure_aggregation\.lattice"):
        mechanism_of(settings.model_copy(update={"secure_aggregation": coarse}), "alder")


def test_noise_of_a_metric_must_suit_the_largest_count():
    assert_limit_lies_between(with_metric_noise(2**-24), with_metric_noise(2**-25))
    assert_limit_lies_between(with_metric_noise(2**28.9), with_metric_noise(2**29))


def test_noised_update_must_fit_the_smallest_dtype():
    model = {"weight": np.zeros(1, np.float32), "bias": np.zeros(1, np.float16)}
    privacy = PRIVATE | {"debias": "none"}
    sd_per_clip_norm = 2 * make_mechanism(privacy).event.noise_multiplier
    largest_clip_norm = 65504 / (math.exp(-0.25) * (1 + 12 * sd_per_clip_norm))
    make_mechanism(privacy | {"clip_norm": 0.999 * largest_clip_norm}).refuse_impossible_release(model)
    with pytest.raises(PrivacyError, match="limit of the weights' dtype"):
        make_mechanism(privacy | {"clip_norm": 1.001 * largest_clip_norm}).refuse_impossible_release(model)


def test_largest_release_must_stay_below_the_limit():
    mechanism = make_mechanism(PRIVATE | {"debias": "exact"})
    largest_release = mechanism.update_bound + LARGEST_NORMAL * mechanism.noise_sd(1)
    mechanism.check(dimension=1, largest=math.nextafter(largest_release, math.inf))
    with pytest.raises(ValueError, match="limit of the weights' dtype"):
        mechanism.check(dimension=1, largest=largest_release)


def test_settings_alone_need_only_suit_a_single_weight():
    settings = federation_settings(privacy=PRIVACY)
    # Copying skips the validation, which would run the accountant.
    privacy = settings.privacy.model_copy(update={"sampling_probability": 0.25, "noise_multiplier": 2**28.9})
    mechanism = mechanism_of(settings.model_copy(update={"privacy": privacy}), "alder")
    with pytest.raises(PrivacyError, match="noise_multiplier and dimension"):
        mechanism.refuse_impossible_release({"weight": np.zeros(2)})


def test_statistics_count_as_weights_only_with_self_tuning():
    model = {"weight": np.zeros(1, np.float32)}
    make_mechanism(PRIVACY).refuse_impossible_release(model, statistics=2**60)
    with pytest.raises(PrivacyError, match="noise_multiplier and dimension"):
        make_mechanism(PRIVACY, rounds=20, strategy=SELF_TUNING).refuse_impossible_release(model, statistics=2**60)


def test_model_without_floats_is_refused_for_its_size():
    with pytest.raises(PrivacyError, match="dimension: expected"):
        make_mechanism(PRIVACY).refuse_impossible_release({"count": np.zeros(1, np.int64)})


def test_uncharged_accuracy_is_not_released():
    for mechanism in (make_mechanism(DP_SGD), with_metric_noise(None)):
        with pytest.raises(PrivacyError, match="noised accuracy"):
            mechanism.release_accuracy(3, np.zeros)


def test_new_mechanism_cannot_be_masked_by_default():
    with pytest.raises(PrivacyError, match="cannot be masked"):
        Mechanism.release_share(make_mechanism(PRIVATE), {}, np.zeros)


def test_default_round_is_the_first():
    settings = table_settings()
    mechanisms = [mechanism_of(settings, "a", round_) for round_ in (0, 1)]
    assert mechanism_of(settings, "a") == mechanisms[0] != mechanisms[1]


@pytest.mark.parametrize(
    ("privacy", "norm"), [(PRIVATE, 1.0), (PRIVACY, 0.1 / 100), (PRIVACY | {"adjacency": "replace-one"}, 0.1 / 100)]
)
def test_canary_is_the_largest_contribution_of_one_unit(privacy, norm):
    mechanism = make_mechanism(privacy)
    assert mechanism.canary_norm == pytest.approx(norm)
    assert "sampling_probability" not in mechanism.statement


def test_sampled_round_is_one_step_on_a_sample_of_the_expected_size():
    settings = federation_settings(privacy=PRIVACY | {"debias": "optimal"})
    # Copying skips the validation, which would run the accountant.
    privacy = settings.privacy.model_copy(update={"sampling_probability": 0.25, "noise_multiplier": 3.0})
    settings = settings.model_copy(update={"privacy": privacy})
    mechanism = mechanism_of(settings, "alder")
    assert mechanism.events == (SampledSteps(0.25, 3.0, 1),)
    assert mechanism.statement["sampling_probability"] == 0.25
    assert mechanism.canary_norm is None
    assert mechanism.whole_step.privacy.round_sampling_rate == 1
    assert estimate_noise_level(settings, 400).signal == pytest.approx(0.1)
    sd = 3.0 * 0.1 / (0.25 * 100)
    shrinkage = 0.1**2 / (0.1**2 + 400 * sd**2 / 3)  # for the mean of three sites
    assert mechanism.noise_sd(400) == pytest.approx(shrinkage * sd)
