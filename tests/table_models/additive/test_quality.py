"""The default model's quality, compared with scikit-learn on the same rows. Noise is seeded; ε is per example."""

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_wine
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss, r2_score, roc_auc_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from fedbucket.comparisons.baselines.additive import fit_without_noise
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.table_models.additive.evaluation import list_warnings, read_evaluation
from tests.support.data.tables import NUMERIC, PATIENTS, columns_of, fit, patients, table_of


def split_numeric_table(inputs, targets, classes):
    """Return the schema, the training rows and the test rows, half each. `classes = 0` means a numeric target."""
    values = {f"x{index:02}": column for index, column in enumerate(inputs.T.astype(float))}
    rows = columns_of(**values, y=targets)
    table = table_of(dict.fromkeys(values, NUMERIC), classes)
    even_rows = rows.take(slice(0, None, 2))
    odd_rows = rows.take(slice(1, None, 2))
    return table, even_rows, odd_rows


def draw_events(log_odds, generator):
    """Return Booleans that are True with the probability sigmoid(log_odds)."""
    return log_odds + generator.logistic(size=len(log_odds)) > 0


def input_matrix(rows):
    return np.column_stack([column for name, column in rows.values.items() if name != "y"])


def predict_logistic(train, test):
    model = make_pipeline(StandardScaler(), LogisticRegression(max_iter=1000))
    model.fit(input_matrix(train), train.values["y"])
    return model.predict_proba(input_matrix(test))


def predict_private(table, train, test, **options):
    """Fit the default model with differential privacy, and return its outputs for the test rows."""
    model, _ = fit(table, train, **options)
    return model.outputs(test.values)


@pytest.mark.parametrize(("epsilon", "tolerance"), [(4.0, 0.01), (1.5, 0.02)])
def test_uncentred_columns_match_logistic_regression(epsilon, tolerance, generator):
    train = patients(3000, generator)
    test = patients(6000, generator)
    risks = predict_private(table_of(PATIENTS), train, test, epsilon=epsilon)[:, 1]
    reference_auc = roc_auc_score(test.values["y"], predict_logistic(train, test)[:, 1])
    assert roc_auc_score(test.values["y"], risks) > reference_auc - tolerance


@pytest.mark.parametrize(("centre", "spread"), [(1.7e9, 3e7), (3e-7, 1e-7), (-40.0, 2.0), (2018.0, 4.0), (0.0, 1e6)])
def test_the_range_of_a_column_is_found_wherever_it_lies(centre, spread, generator):
    standard = generator.normal(size=(8000, 1))
    targets = 3 * standard[:, 0] + generator.normal(size=8000)
    table, train, test = split_numeric_table(centre + spread * standard, targets, classes=0)
    model, _ = fit(table, train)
    assert r2_score(test.values["y"], model.outputs(test.values)[:, 0]) > 0.88  # the true model's R² is 0.9
    # The ends of the learned range, in standard deviations from the column's mean.
    low, high = (model.ranges[0] - centre) / spread
    assert -8 < low < -1.5
    assert 1.5 < high < 8


def test_u_shaped_risk_is_learned(generator):
    inputs = generator.normal(size=(8000, 3))
    events = draw_events(inputs[:, 0] ** 2 - 1.5, generator)
    table, train, test = split_numeric_table(inputs, events, classes=2)
    assert roc_auc_score(test.values["y"], predict_logistic(train, test)[:, 1]) < 0.55
    assert roc_auc_score(test.values["y"], predict_private(table, train, test)[:, 1]) > 0.72


@pytest.mark.lengthy
@pytest.mark.parametrize("intercept", [-2.0, -4.5])
def test_mean_risk_matches_the_observed_rate(intercept, generator):
    inputs = generator.lognormal(0, 0.8, (24_000, 4))
    events = draw_events(intercept + 0.4 * inputs[:, 0], generator)
    table, train, test = split_numeric_table(inputs, events, classes=2)
    risks = predict_private(table, train, test)[:, 1]
    assert risks.mean() == pytest.approx(test.values["y"].mean(), rel=0.2)


def test_a_target_that_is_mostly_zero_keeps_its_scale(generator):
    inputs = generator.uniform(20, 90, (2000, 2))
    trend = 300 * (inputs[:, 0] - 62)  # negative for 60 % of the rows
    noise = generator.normal(0, 1000, 2000)
    targets = np.maximum(0, trend + noise)
    table, train, test = split_numeric_table(inputs, targets, classes=0)
    assert r2_score(test.values["y"], predict_private(table, train, test)[:, 0]) > 0.88


def test_missingness_is_learned(generator):
    missing = generator.random(4000) < 0.3
    inputs = np.where(missing, np.nan, generator.normal(size=4000))[:, None]
    events = draw_events(np.where(missing, 2, -2), generator)
    table, train, test = split_numeric_table(inputs, events, classes=2)
    assert roc_auc_score(test.values["y"], predict_private(table, train, test)[:, 1]) > 0.82


def test_multiclass_fit_is_close_to_logistic_regression(generator):
    inputs = generator.normal(size=(10_000, 5))
    logits = 1.5 * inputs[:, :4] + [1, 0, 0, -1]
    labels = (logits + generator.gumbel(size=logits.shape)).argmax(axis=1)  # samples from the softmax of the logits
    table, train, test = split_numeric_table(inputs, labels, classes=4)
    reference_loss = log_loss(test.values["y"], predict_logistic(train, test))
    assert log_loss(test.values["y"], predict_private(table, train, test)) < reference_loss + 0.04


def test_a_small_real_table_gives_a_useful_private_model():
    table, train, test = split_numeric_table(*load_breast_cancer(return_X_y=True), classes=2)
    assert roc_auc_score(test.values["y"], predict_private(table, train, test, clients=3)[:, 1]) > 0.96


@pytest.mark.lengthy
@pytest.mark.parametrize(("load", "classes"), [(load_breast_cancer, 2), (load_wine, 3)])
def test_exact_fit_of_a_small_table_matches_logistic_regression(load, classes):
    table, train, test = split_numeric_table(*load(return_X_y=True), classes)
    loss = log_loss(test.values["y"], fit_without_noise(table, train).outputs(test.values))
    assert loss < log_loss(test.values["y"], predict_logistic(train, test)) + 0.04


def test_the_metrics_are_those_of_scikit_learn(generator):
    targets = generator.integers(3, size=500)
    logits = generator.normal(size=(500, 3)).round(0)  # rounding creates ties, which the AUC must handle
    outputs = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
    metrics = measure(outputs, targets)
    assert metrics["auc"] == pytest.approx(roc_auc_score(targets, outputs, multi_class="ovr"))
    assert metrics["log_loss"] == pytest.approx(log_loss(targets, outputs))
    predicted_amounts = logits[:, :1]
    true_amounts = logits[:, 1]
    expected_r2 = r2_score(true_amounts, predicted_amounts.ravel())
    assert measure(predicted_amounts, true_amounts)["r2"] == pytest.approx(expected_r2)


@pytest.mark.lengthy
@pytest.mark.parametrize(("classes", "name", "max_error"), [(2, "auc", 0.04), (3, "auc", 0.04), (0, "r2", 0.13)])
def test_released_evaluation_is_within_its_stated_error(classes, name, max_error, generator):
    inputs = generator.normal(size=(6000, 2))
    latent = 1.5 * inputs[:, 0] + generator.logistic(size=6000)
    if classes == 0:
        targets = latent
    else:
        thresholds = [-1] if classes == 2 else [-1, 1]
        targets = np.digitize(latent, thresholds)
    table, train, held_out = split_numeric_table(inputs, targets, classes)
    deviations = []
    for seed in range(6):
        model, state = fit(table, train, seed=seed, held_out=held_out)
        released = read_evaluation(table, state).metrics[name]
        exact = measure(model.outputs(held_out.values), held_out.values["y"])[name]
        deviations.append((released.value - exact) / released.error)
        assert released.error < max_error
    assert np.abs(deviations).max() < 3
    assert list_warnings(table, state) == []


def test_with_too_few_held_out_rows_no_figure_is_released(generator):
    table = table_of(PATIENTS)
    _, state = fit(table, patients(400, generator), held_out=patients(40, generator))
    evaluation = read_evaluation(table, state)
    assert "too few" in evaluation.withheld
    assert evaluation.metrics == {}


@pytest.mark.parametrize("epsilon", [None, 4.0])
def test_unconverged_fit_warns(epsilon, generator):
    table = table_of(PATIENTS)
    rows = patients(5000, generator)
    _, early_state = fit(table, rows, epsilon, rounds=1)
    assert "not converged" in list_warnings(table, early_state)[0]
    _, final_state = fit(table, rows, epsilon)
    assert list_warnings(table, final_state) == []


def test_model_no_better_than_a_constant_warns(generator):
    inputs = generator.normal(size=(6000, 3))
    unrelated_events = generator.random(6000) < 0.4
    table, train, held_out = split_numeric_table(inputs, unrelated_events, classes=2)
    _, state = fit(table, train, held_out=held_out)
    assert "constant" in list_warnings(table, state)[0]


@pytest.mark.lengthy
def test_zero_inflated_range_is_found_under_heavy_noise(generator):
    inputs = generator.normal(size=(800, 8))
    inputs[:, 0] = np.where(generator.random(800) < 0.45, 0.0, generator.gamma(2, 0.7, 800))
    table, train, _ = split_numeric_table(inputs, generator.random(800) < 0.5, classes=2)
    upper_ends = []
    for seed in range(30):
        model, _ = fit(table, train, epsilon=1.5, rounds=1, seed=seed)
        _, upper_end = model.ranges[0]
        upper_ends.append(upper_end)
    assert min(upper_ends) > 0.005  # the range never collapses onto the zeros
    assert 1 < np.median(upper_ends) < 15
