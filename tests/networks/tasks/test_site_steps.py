"""With `train.fedavg_version = 2`, all sites' rates have the same sum in a round, within two limits."""

import numpy as np
import pytest

from fedbucket.networks.tasks.few_steps import expect_min_steps, warn_of_few_steps, warn_of_unequal_steps
from fedbucket.networks.tasks.method_text import describe_training
from fedbucket.networks.tasks.site_steps import plan_site_steps
from fedbucket.studies.approve.study_text import describe_study
from tests.support.settings import PRIVATE, federation_settings

VERSION_2 = {"optimizer": "adamw", "batch_size": 10, "moment_weights": True, "fedavg_version": 2}


def study(*sizes, train=None, **sections):
    roster = [{"id": f"site-{number}", "examples": size} for number, size in enumerate(sizes)]
    return federation_settings(quorum=len(sizes), client=roster, train=VERSION_2 | (train or {}), **sections)


def list_plans(settings):
    return list(plan_site_steps(settings).values())


def test_small_sites_repeat_their_rows_up_to_the_mean():
    # The sites' own steps are 20, 6 and 4. The average example's site then takes (200·20 + 60·10 + 40·10) / 300.
    plans = list_plans(study(200, 60, 40))
    assert [plan.steps for plan in plans] == [20, 10, 10]
    assert [plan.steps * plan.rate_factor for plan in plans] == pytest.approx([50 / 3] * 3)


def test_further_repeats_lower_the_rates_by_their_square_root():
    # The sites' own steps are 3, 3 and 1, and would be 3, 3 and 2. Their means by size are then 52 / 7 and 20 / 7.
    plans = list(plan_site_steps(study(30, 30, 10), min_steps=8).values())
    assert [plan.steps for plan in plans] == [8, 8, 4]
    assert [plan.steps * plan.rate_factor for plan in plans] == pytest.approx([(52 * 20) ** 0.5 / 7] * 3)


def test_sites_with_enough_steps_get_no_further_repeats():
    assert plan_site_steps(study(200, 60, 40), min_steps=8) == plan_site_steps(study(200, 60, 40))


@pytest.mark.parametrize(
    ("variance", "train", "min_steps"),
    [(0.5, {}, 8), (1.0, {}, 1), (0.5, {"learning_rate": 0.001}, 1)],
)
def test_a_forecast_expects_repeats_only_for_pretrained_statistics(variance, train, min_steps):
    settings = study(30, 30, train={"fedavg_version": 3, "auto_rates": True, "learning_rate": 0.0025} | train)
    initial = {"norm.running_mean": np.zeros(2), "norm.running_var": np.array([1.0, variance])}
    assert expect_min_steps(settings, initial) == min_steps


def test_the_warning_of_few_steps_counts_the_repeats_of_fine_tuning():
    (notice,) = warn_of_few_steps(study(30, 30), min_steps=8)
    assert "only 24 gradient steps" in " ".join(notice.sentence.split())


def test_equal_sites_are_unchanged():
    assert list_plans(study(95, 95, 95, train={"local_epochs": 3})) == [(30, 1.0)] * 3


def test_a_tiny_site_takes_at_most_four_times_its_steps_and_three_times_the_rate():
    _, tiny = list_plans(study(2000, 20))
    assert tiny == (8, 3)


@pytest.mark.parametrize(
    "changes",
    [
        {"train": {"fedavg_version": 1}},
        {"train": {"moment_weights": False}},
        {"train": {"optimizer": "sgd"}},
        {"privacy": PRIVATE},
        {"strategy": {"name": "median"}},
        {"round": {"max_update_norm": 1.0}},
    ],
)
def test_the_rule_applies_only_with_the_weighted_mean(changes):
    assert list_plans(study(200, 60, 40, **changes)) == [(20, 1.0), (6, 1.0), (4, 1.0)]


@pytest.mark.parametrize(
    ("sizes", "version", "is_warned"),
    [((300, 100), 1, False), ((310, 100), 1, True), ((2000, 100), 2, False), ((4000, 100), 2, True)],
)
def test_sums_that_stay_far_apart_get_a_warning(sizes, version, is_warned):
    assert bool(warn_of_unequal_steps(study(*sizes, train={"fedavg_version": version}))) == is_warned


def test_the_warning_of_few_steps_counts_the_repeats():
    (notice,) = warn_of_few_steps(study(200, 60, 40))
    assert "only 30 gradient steps" in " ".join(notice.sentence.split())


@pytest.mark.parametrize(("version", "rate"), [(2, 0.0025), (3, 0.0025), (3, 0.001)])
def test_the_review_and_the_methods_name_the_early_statistics(version, rate):
    settings = study(200, 200, train={"fedavg_version": version, "auto_rates": True, "learning_rate": rate})
    review = " ".join(describe_study(settings, brief=True)["Privacy"])
    methods = " ".join(describe_training(settings, moment_weights=True))
    for text in (review, methods):
        assert "last quarter of the rounds" in text
        assert ("second round of training" in text) == ((version, rate) == (3, 0.0025))


@pytest.mark.parametrize(("version", "sizes"), [(1, (200, 60)), (2, (200, 60)), (2, (200, 200))])
def test_the_review_and_the_methods_describe_the_rules_that_apply(version, sizes):
    settings = study(*sizes, train={"fedavg_version": version})
    review = " ".join(describe_study(settings, brief=True)["Privacy"])
    methods = " ".join(describe_training(settings, moment_weights=True))
    for text in (review, methods):
        assert ("embedding table" in text) == (version == 2)
        assert ("last quarter of the rounds" in text) == (version == 2)
        assert ("below the mean size" in text) == (version == 2 and sizes == (200, 60))
