"""Boosted trees in memory: their quality, their exactness, the size of uploads, and hostile global models.

Rounds 0 and 1 place the bins. The fitting rounds follow, and then two evaluation rounds, so 26 fitting rounds make 30
in all. Zero classes stand for a regression.
"""

import numpy as np
import pytest
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor

from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.errors import InvalidTensorFile, SettingsError, TaskError
from fedbucket.protocol.settings.tables.rules import count_extra_rounds
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.table_models.trees import learner as learner_module
from fedbucket.table_models.trees.histograms import STEP
from fedbucket.table_models.trees.learner import TreesLearner
from fedbucket.tables.rows.columns import Split
from tests.support.data.tables import NUMERIC, columns_of
from tests.support.learners.forests import fit, generate, tree_table


def quality(model, rows):
    metrics = measure(model.outputs(rows.values), rows.values["y"])
    return metrics.get("r2", metrics.get("accuracy"))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("classes", [0, 2, pytest.param(4, marks=pytest.mark.slow)])
def test_thirty_rounds_are_as_good_as_pooled_boosting(classes):
    rows = generate(3000, classes, seed=0)
    held_out = generate(750, classes, seed=1)
    test = generate(10_000, classes, seed=2)
    model, _ = fit(tree_table(classes), [rows], rounds=26, held_out=[held_out])
    if classes:
        peer = HistGradientBoostingClassifier
    else:
        peer = HistGradientBoostingRegressor
    input_names = ("a", "b", "ward")
    inputs = np.column_stack([rows.values[name] for name in input_names])
    test_inputs = np.column_stack([test.values[name] for name in input_names])
    pooled = peer(categorical_features=[2], random_state=0).fit(inputs, rows.values["y"])
    assert quality(model, test) > pooled.score(test_inputs, test.values["y"]) - 0.005


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("classes", [0, 2, 3])
@pytest.mark.lengthy
def test_model_is_independent_of_the_split_into_sites(classes):
    table = tree_table(classes)
    rows = generate(900, classes)
    order = np.argsort(rows.values["a"])
    _, whole = fit(table, [rows], rounds=8)
    _, divided = fit(table, [rows.take(part) for part in np.split(order, [1, 8, 500])], rounds=8)
    assert whole["model.gains"].any()  # some tree has a split
    differing = {name for name in whole if whole[name].tobytes() != divided[name].tobytes()}
    assert differing == set()


def test_fitting_sums_are_multiples_of_the_step():
    """Each row's values are rounded to multiples of STEP, so that sums do not depend on the order of addition."""
    table = tree_table()
    rows = generate(500)

    def absent_sites(round_):
        # The only site is absent from round 4 on, so the trees stay as that round receives them.
        return [0] if round_ >= 4 else []

    _, state = fit(table, [rows], rounds=4, absent=absent_sites)
    total = TreesLearner(StudyParameters(table, rounds=4, rows=500, noise_sd=0.0)).row_sum(4, state, Split(rows, rows))
    assert np.count_nonzero(total % 1) > 100  # whole numbers would pass the next check trivially
    np.testing.assert_array_equal(total / STEP, np.round(total / STEP))


@pytest.mark.lengthy
def test_many_trees_on_one_column_do_not_overshoot():
    random = np.random.default_rng(0)
    x = random.uniform(0, 10, 6000)
    noise = random.normal(0, 0.1, len(x))
    rows = columns_of(x=x, y=np.sin(3 * x) + noise)
    model, state = fit(tree_table(0, {"x": NUMERIC}), [rows], rounds=26)
    training_losses = state["model.losses"][:, 0]
    assert np.diff(training_losses).max() < 1e-3
    assert quality(model, rows) > 0.975


def test_early_stopping_ends_a_fit_to_noise():
    random = np.random.default_rng(0)
    rows = columns_of(x=random.normal(size=400), y=random.integers(2, size=400))
    held_out = columns_of(x=random.normal(size=400), y=random.integers(2, size=400))
    _, state = fit(tree_table(2, {"x": NUMERIC}), [rows], rounds=8, held_out=[held_out])
    # Each fitting round is one boosting step. Early stopping discards the steps after the best held-out loss.
    assert state["model.kept_steps"][0] <= 2
    assert state["model.fitted_rounds"][0] > 2


@pytest.mark.lengthy
@pytest.mark.parametrize("void", [1, 2, 4])
def test_a_void_round_and_an_absent_site_cost_little(void):
    """All sites miss the round with the number `void`, which therefore ends without a total."""
    table = tree_table()
    sites = [generate(500, seed=seed) for seed in range(3)]
    test = generate(3000, seed=9)

    def absent_sites(round_):
        if round_ == void:
            return range(len(sites))
        return [round_ % 4]  # the sites take turns; there is no site 3, so every fourth round has them all

    model, state = fit(table, sites, rounds=6, absent=absent_sites)
    assert state["model.fitted_rounds"][0] == (5 if void > 1 else 6)  # round 1 only places bins
    assert quality(model, test) > 0.9


def test_nothing_is_fitted_without_the_binning_round():
    def absent_sites(round_):
        return [0] if round_ == 0 else []  # the only site misses the first round

    _, state = fit(tree_table(), [generate(300)], rounds=2, absent=absent_sites)
    assert state["model.fitted_rounds"][0] == 0


@pytest.mark.parametrize(("offset", "unit"), [(0, 1e-20), (738_000, 1), (1.7e9, 86_400), (-5, 1e25)])
def test_a_threshold_is_found_at_any_scale(offset, unit):
    steps = np.arange(600) % 60
    rows = columns_of(x=offset + unit * steps.astype(float), y=steps >= 37)
    model, _ = fit(tree_table(2, {"x": NUMERIC}), [rows], rounds=3)
    assert quality(model, rows) == 1


@pytest.mark.parametrize(("columns", "classes"), [(5, 2), (30, 2), (30, 0), (1000, 2), (16, 26)])
def test_no_upload_exceeds_two_million_numbers(columns, classes):
    table = tree_table(classes, {f"x{n}": NUMERIC for n in range(columns)}, method=2)
    plan = learner_for(StudyParameters(table, rounds=26, rows=1000, noise_sd=0.0)).plan
    assert len(plan) == 26 + count_extra_rounds(table, is_private=False) == 30
    assert max(planned.size for planned in plan) <= 2_000_000


def test_bins_are_coarsened_before_columns_are_dropped():
    table = tree_table(2, {f"x{n}": NUMERIC for n in range(30)})
    schedule = TreesLearner(StudyParameters(table, rounds=26, rows=1000, noise_sd=0.0)).schedule
    assert 80 <= schedule.bins[0] < 256
    # In boosting step 20, every growing tree still considers 12 of the 30 columns.
    assert {len(growth.columns) for growth in schedule.growths(20)} == {12}


def test_a_column_with_too_many_levels_is_refused_by_name():
    wide = {"code": {"kind": "category", "levels": [str(n) for n in range(2000)]}}
    with pytest.raises(SettingsError, match=r"table\.columns\.code"):
        TreesLearner(StudyParameters(tree_table(2, wide), rounds=26, rows=1000, noise_sd=0.0))


def test_refusal_for_a_numeric_target_mentions_no_classes():
    wide = {"code": {"kind": "category", "levels": [str(n) for n in range(4000)]}}
    with pytest.raises(SettingsError, match="merge levels") as refusal:
        TreesLearner(StudyParameters(tree_table(0, wide), rounds=26, rows=1000, noise_sd=0.0))
    assert "classes" not in str(refusal.value)


def test_a_sum_that_could_wrap_around_is_not_sent(monkeypatch):
    learner = TreesLearner(StudyParameters(tree_table(), rounds=2, rows=300, noise_sd=0.0))
    rows = generate(300)
    monkeypatch.setattr(learner_module, "_LARGEST_SUM", 100.0)
    with pytest.raises(TaskError, match="wrap around"):
        learner.row_sum(2, learner.initial_state(), Split(rows, rows))


@pytest.mark.lengthy
@pytest.mark.parametrize("classes", [0, 2, 3])
@pytest.mark.parametrize("scale", [3.0, 1e3, 1e300, np.nan])
def test_any_state_gives_finite_sums_and_the_row_count(classes, scale):
    learner = TreesLearner(StudyParameters(tree_table(classes), rounds=3, rows=200, noise_sd=0.0))
    rows = generate(200, classes)
    random = np.random.default_rng(1)
    state = {}
    for name, tensor in learner.initial_state().items():
        state[name] = scale * random.normal(0.5, 1, tensor.shape)
    for round_, planned in enumerate(learner.plan):
        total = learner.row_sum(round_, state, Split(rows, rows))
        assert total.shape == (planned.size,)
        assert np.isfinite(total).all()
        if planned.kind == "fit":
            assert total[0] == len(rows)  # a fitting round's sum starts with the row count


def test_a_model_with_other_tensors_is_refused():
    learner = TreesLearner(StudyParameters(tree_table(), rounds=3, rows=200, noise_sd=0.0))
    rows = generate(200)
    state = {**learner.initial_state(), "model.columns": np.zeros((10_000, 47))}
    with pytest.raises(InvalidTensorFile, match=r"model\.columns"):
        learner.row_sum(2, state, Split(rows, rows))
