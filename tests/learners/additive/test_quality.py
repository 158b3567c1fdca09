"""What the default model reaches, beside scikit-learn on the same rows. Noise is seeded; ε is for one example."""

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_wine
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss, r2_score, roc_auc_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from fedbucket.learners.additive.baseline import fit_without_noise
from fedbucket.learners.additive.evaluation import list_warnings, read_evaluation
from fedbucket.learners.evaluation.table_metrics import measure
from tests.support.data.tables import NUMERIC, PATIENTS, columns_of, fit, patients, table_of


def numeric(inputs, targets, classes):
    """Return the schema and the rows of a matrix, split in halves."""
    values = {f"x{index:02}": column for index, column in enumerate(inputs.T.astype(float))}
    rows = columns_of(**values, y=targets)
    return table_of(dict.fromkeys(values, NUMERIC), classes), rows.take(slice(0, None, 2)), rows.take(slice(1, None, 2))


def matrix(rows):
    return np.column_stack([column for name, column in rows.values.items() if name != "y"])


def linear(train, test):
    model = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000)).fit(matrix(train), train.values["y"])
    return model.predict_proba(matrix(test))


@pytest.mark.parametrize(("epsilon", "loss"), [(4.0, 0.01), (1.5, 0.02)])
def test_columns_far_from_zero_are_learned_as_well_as_by_pooled_logistic_regression(epsilon, loss, generator):
    train = patients(3000, generator)
    test = patients(6000, generator)
    risks = fit(table_of(PATIENTS), train, epsilon)[0].outputs(test.values)[:, 1]
    assert roc_auc_score(test.values["y"], risks) > roc_auc_score(test.values["y"], linear(train, test)[:, 1]) - loss


@pytest.mark.parametrize(("centre", "spread"), [(1.7e9, 3e7), (3e-7, 1e-7), (-40.0, 2.0), (2018.0, 4.0), (0.0, 1e6)])
def test_the_range_of_a_column_is_found_wherever_it_lies(centre, spread, generator):
    standard = generator.normal(size=(8000, 1))
    table, train, test = numeric(centre + spread * standard, 3 * standard[:, 0] + generator.normal(size=8000), 0)
    model, _ = fit(table, train)
    assert r2_score(test.values["y"], model.outputs(test.values)[:, 0]) > 0.88  # the truth has 0.9
    low, high = (model.ranges[0] - centre) / spread
    assert -8 < low < -1.5
    assert 1.5 < high < 8


def test_a_risk_that_is_high_at_both_ends_is_learned_where_a_linear_model_learns_nothing(generator):
    inputs = generator.normal(size=(8000, 3))
    table, train, test = numeric(inputs, inputs[:, 0] ** 2 - 1.5 + generator.logistic(size=8000) > 0, 2)
    assert roc_auc_score(test.values["y"], linear(train, test)[:, 1]) < 0.55
    assert roc_auc_score(test.values["y"], fit(table, train)[0].outputs(test.values)[:, 1]) > 0.72


@pytest.mark.parametrize("intercept", [-2.0, -4.5])
def test_predicted_risks_match_the_observed_rate_also_for_a_rare_outcome(intercept, generator):
    inputs = generator.lognormal(0, 0.8, (24_000, 4))
    table, train, test = numeric(inputs, intercept + 0.4 * inputs[:, 0] + generator.logistic(size=24_000) > 0, 2)
    assert fit(table, train)[0].outputs(test.values)[:, 1].mean() == pytest.approx(test.values["y"].mean(), rel=0.2)


def test_a_target_that_is_mostly_zero_keeps_its_scale(generator):
    inputs = generator.uniform(20, 90, (2000, 2))
    table, train, test = numeric(inputs, np.maximum(0, 300 * (inputs[:, 0] - 62) + generator.normal(0, 1000, 2000)), 0)
    assert r2_score(test.values["y"], fit(table, train)[0].outputs(test.values)[:, 0]) > 0.88


def test_whether_a_value_is_missing_is_learned(generator):
    missing = generator.random(4000) < 0.3
    inputs = np.where(missing, np.nan, generator.normal(size=4000))[:, None]
    table, train, test = numeric(inputs, 4 * missing - 2 + generator.logistic(size=4000) > 0, 2)
    assert roc_auc_score(test.values["y"], fit(table, train)[0].outputs(test.values)[:, 1]) > 0.82


def test_several_classes_are_learned_nearly_as_well_as_by_pooled_logistic_regression(generator):
    inputs = generator.normal(size=(10_000, 5))
    classes = (1.5 * inputs[:, :4] + [1, 0, 0, -1] + generator.gumbel(size=(10_000, 4))).argmax(axis=1)
    table, train, test = numeric(inputs, classes, 4)
    pooled = log_loss(test.values["y"], linear(train, test))
    assert log_loss(test.values["y"], fit(table, train)[0].outputs(test.values)) < pooled + 0.04


def test_a_small_real_table_gives_a_useful_private_model():
    table, train, test = numeric(*load_breast_cancer(return_X_y=True), 2)
    assert roc_auc_score(test.values["y"], fit(table, train, clients=3)[0].outputs(test.values)[:, 1]) > 0.96


@pytest.mark.parametrize(("load", "classes"), [(load_breast_cancer, 2), (load_wine, 3)])
def test_without_noise_the_model_is_as_good_as_logistic_regression_on_a_small_table(load, classes):
    table, train, test = numeric(*load(return_X_y=True), classes)
    found = log_loss(test.values["y"], fit_without_noise(table, train).outputs(test.values))
    assert found < log_loss(test.values["y"], linear(train, test)) + 0.04


def test_the_metrics_are_those_of_scikit_learn(generator):
    targets = generator.integers(3, size=500)
    logits = generator.normal(size=(500, 3)).round(0)
    outputs = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
    found = measure(outputs, targets)
    assert found["auc"] == pytest.approx(roc_auc_score(targets, outputs, multi_class="ovr"))
    assert found["log_loss"] == pytest.approx(log_loss(targets, outputs))
    assert measure(logits[:, :1], logits[:, 1])["r2"] == pytest.approx(r2_score(logits[:, 1], logits[:, 0]))


@pytest.mark.parametrize(("classes", "name"), [(2, "auc"), (3, "auc"), (0, "r2")])
def test_the_released_evaluation_is_within_its_stated_error_of_the_exact_one(classes, name, generator):
    inputs = generator.normal(size=(6000, 2))
    latent = 1.5 * inputs[:, 0] + generator.logistic(size=6000)
    targets = np.digitize(latent, [-1, 1][: classes - 1]) if classes else latent
    table, train, held_out = numeric(inputs, targets, classes)
    deviations = []
    for seed in range(6):
        model, state = fit(table, train, seed=seed, held_out=held_out)
        released = read_evaluation(table, state).metrics[name]
        exact = measure(model.outputs(held_out.values), held_out.values["y"])[name]
        deviations.append((released.value - exact) / released.error)
        assert released.error < 0.04
    assert np.abs(deviations).max() < 3
    assert list_warnings(table, state) == []


def test_with_too_few_held_out_rows_no_figure_is_released(generator):
    table = table_of(PATIENTS)
    evaluation = read_evaluation(table, fit(table, patients(400, generator), held_out=patients(40, generator))[1])
    assert "too few" in evaluation.withheld
    assert evaluation.metrics == {}


@pytest.mark.parametrize("epsilon", [None, 4.0])
def test_a_fit_that_stopped_early_is_named(epsilon, generator):
    table = table_of(PATIENTS)
    rows = patients(5000, generator)
    assert "not converged" in list_warnings(table, fit(table, rows, epsilon, rounds=1)[1])[0]
    assert list_warnings(table, fit(table, rows, epsilon)[1]) == []


def test_a_model_of_an_unrelated_target_is_named_as_no_better_than_a_constant(generator):
    table, train, held_out = numeric(generator.normal(size=(6000, 3)), generator.random(6000) < 0.4, 2)
    assert "constant" in list_warnings(table, fit(table, train, held_out=held_out)[1])[0]


def test_the_rows_beside_many_zeros_are_found_also_under_loud_noise(generator):
    inputs = generator.normal(size=(800, 8))
    inputs[:, 0] = np.where(generator.random(800) < 0.45, 0.0, generator.gamma(2, 0.7, 800))
    table, train, _ = numeric(inputs, generator.random(800) < 0.5, 2)
    highest = [fit(table, train, 1.5, rounds=1, seed=seed)[0].ranges[0, 1] for seed in range(30)]
    assert min(highest) > 0.005
    assert 1 < np.median(highest) < 15
