"""A site's own models (additive, and boosted trees), the choice between them, and the *stack*.

The stack is the site's personalised model: a weighted combination of the federated model and these two models.
"""

from dataclasses import replace
from functools import cache
from typing import NamedTuple

import numpy as np
import pytest
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor

from fedbucket.comparisons.baselines.additive import fit_without_noise
from fedbucket.comparisons.baselines.own_models import fit_own_models, fit_pooled_boosting
from fedbucket.comparisons.personalization.personalized import Personalized, dump_personalized
from fedbucket.comparisons.personalization.stacking import personalize_additive
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.errors import InvalidTensorFile
from fedbucket.protocol.model_file import read_model_file
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.weights import layout
from fedbucket.table_models.additive.kind import AdditiveKind
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.training_rows import read_training_rows

pytestmark = pytest.mark.lengthy
# The target's classes, one letter each. A regression has none.
REGRESSION = ""
LEVELS = [REGRESSION, "ny", "abcdef"]


class FittedSite(NamedTuple):
    site_models: object
    stack: object
    test_rows: Columns


def make_table(levels=REGRESSION, **more):
    if levels:
        target = {"kind": "category", "levels": list(levels)}
    else:
        target = {"kind": "numeric"}
    columns = {"y": target, "x": {"kind": "numeric"}, "ward": {"kind": "category", "levels": list("abcd")}}
    content = {"task": "classification" if levels else "regression", "target": "y", "model": "additive"}
    return validate(Table, content | {"columns": columns} | more, "[table]")


def draw(table, seed, count=500, shift=0.0, ward_effect=0.0, is_crossed=False):
    """Return random rows. A tenth of x is missing, and then has the effect of x = 1.

    With `is_crossed`, the effect of x is reversed in the wards a and c, which an additive model cannot fit.
    """
    random = np.random.default_rng(seed)
    x = np.where(random.random(count) < 0.1, np.nan, random.normal(size=count))
    ward = random.integers(4, size=count)
    sign = np.where(ward % 2, 1, -1)  # -1 in the wards a and c
    slope = 3 * sign if is_crossed else 3
    y = slope * np.nan_to_num(x, nan=1) + shift + ward_effect * sign
    y += random.logistic(size=count)
    if table.classes:
        edges = np.linspace(-5, 5, len(table.classes) + 1)[1:-1]  # the boundaries between the classes
        target = np.digitize(y, edges)
    else:
        target = 1e6 + 50 * y
    return Columns({"x": x, "ward": ward, "y": target}, np.ones(count))


def loss(outputs, rows):
    return measure(outputs, rows.values["y"])["log_loss" if outputs.shape[1] > 1 else "mae"]


@cache
def fit(levels, **differences):
    """Return a site's own models, its stack and its test rows.

    `differences` are arguments of `draw` by which the site's rows differ from those that trained the federated model.
    """
    table = make_table(levels)
    rows = draw(table, 1, **differences)
    site_models = fit_own_models(table, rows, persons=np.arange(len(rows)))  # one person per row
    _, stack = personalize_additive(fit_without_noise(table, draw(table, seed=0, count=2000)), site_models)
    return FittedSite(site_models, stack, draw(table, seed=2, count=2000, **differences))


def load(table, tensors):
    """Write the tensors as site a's personalised model file, and load that file."""
    global_model = layout.dump({"w": np.zeros(1)}, {})
    data = dump_personalized(Personalized(tensors, strength="", rows=1), global_model, "a", table)
    return AdditiveKind.load(read_model_file(data, "own"), "own")


@pytest.mark.parametrize("levels", LEVELS)
def test_the_trees_are_as_good_as_those_of_scikit_learn(levels):
    site_models, _, test = fit(levels, is_crossed=True)
    rows = draw(make_table(levels), 1, is_crossed=True)
    training_inputs, test_inputs = (np.column_stack([part.values["x"], part.values["ward"]]) for part in (rows, test))
    peer_class = HistGradientBoostingClassifier if levels else HistGradientBoostingRegressor
    peer = peer_class(categorical_features=[1])
    peer.fit(training_inputs, rows.values["y"])
    expected = peer.predict_proba(test_inputs) if levels else peer.predict(test_inputs)[:, None]
    assert loss(site_models.boosting.outputs(test.values), test) < 1.05 * loss(expected, test)


@pytest.mark.parametrize("levels", LEVELS)
def test_cross_validation_chooses_trees_only_where_inputs_interact(levels):
    assert fit(levels, is_crossed=True).site_models.better_name == "boosting"
    assert fit(levels).site_models.better_name == "additive"


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize("levels", LEVELS)
@pytest.mark.parametrize("differences", [{}, {"shift": 2.0}, {"ward_effect": 2.0}, {"is_crossed": True}], ids=str)
def test_the_stack_is_as_good_as_its_best_part(levels, differences):
    site_models, stack, test = fit(levels, **differences)
    stacked, *parts = (
        loss(model.outputs(test.values), test)
        for model in (stack, stack.federated, site_models.additive, site_models.boosting)
    )
    assert stacked < 1.03 * min(parts)
    federated_loss = parts[0]
    if differences:
        assert stacked < 0.9 * federated_loss
    else:
        assert stacked >= 0.9 * federated_loss  # a typical site has little to gain


@pytest.mark.parametrize(("levels", "factor"), [(REGRESSION, 1e9), ("ny", 100), ("abcdef", 100)])
def test_stack_survives_a_ruined_federated_model(levels, factor):
    site_models, usual, test = fit(levels, is_crossed=True)
    _, stack = personalize_additive(replace(usual.federated, effects=factor * usual.federated.effects), site_models)
    stack_loss = loss(stack.outputs(test.values), test)
    boosting_loss = loss(site_models.boosting.outputs(test.values), test)
    assert stack_loss < 1.05 * boosting_loss


def test_trees_get_no_credit_for_recognising_persons():
    table = make_table()
    persons = np.repeat(np.arange(60), 10)
    rows = draw(table, seed=1, count=60).take(persons)  # each person has ten identical rows
    federated = fit(REGRESSION).stack.federated
    _, folds_by_person = personalize_additive(federated, fit_own_models(table, rows, persons))
    _, folds_by_row = personalize_additive(federated, fit_own_models(table, rows, persons=np.arange(600)))
    trees = 2  # the position of the trees among the stack's weights
    # If a person's identical rows are in several folds, memorising them pays off.
    assert folds_by_person.weights[trees] < 0.3
    assert folds_by_row.weights[trees] > 0.8


def test_a_sites_own_person_column_serves_if_the_study_has_none(tmp_path):
    lines = [f"p{row % 50},{row % 50},a,{row}" for row in range(200)]
    lines += [f",{row},a,{row}" for row in range(200, 260)]  # rows without a person
    (tmp_path / "rows.csv").write_text("\n".join(["id,x,ward,y", *lines]))
    rows, persons = read_training_rows(tmp_path / "rows.csv", make_table(version=2), own_person="id")
    # Two rows belong to the same person exactly if they have the same x.
    assert np.array_equal(np.equal.outer(persons, persons), np.equal.outer(rows.values["x"], rows.values["x"]))


def test_a_stack_warns_at_another_site_than_its_own():
    stack = fit(REGRESSION).stack
    elsewhere = load(stack.table, stack.to_tensors()).at_site("b")
    assert "personalised for a, and predicts for that site instead of b" in elsewhere.warnings[0]
    assert elsewhere.at_site("a").warnings == ()


def test_pooled_trees_know_the_site():
    table = make_table()
    persons = np.arange(300)
    sites = [(draw(table, seed, 300, shift=4 * seed), persons) for seed in (0, 1)]
    first_site_rows, _ = sites[0]
    low, high = (
        model.outputs(first_site_rows.values).mean() for model in fit_pooled_boosting(table, sites, knows_site=True)
    )
    assert high - low == pytest.approx(200, rel=0.2)  # the shift of 4, times the factor 50 in `draw`


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("levels", LEVELS)
def test_degenerate_site_gets_a_usable_model(levels):
    _, usual, test = fit(levels)
    values = {"x": np.full(12, np.nan), "ward": np.zeros(12, int), "y": np.zeros(12, int if levels else float)}
    site_models = fit_own_models(usual.table, Columns(values, np.ones(12)), persons=np.arange(12))
    personalized, _ = personalize_additive(usual.federated, site_models)
    model = load(usual.table, personalized.tensors)
    assert np.isfinite(model.predictor.outputs(test.values)).all()
    assert model.ranges == load(usual.table, usual.federated.to_tensors()).ranges


@pytest.mark.parametrize("levels", LEVELS)
def test_current_and_earlier_files_round_trip(levels):
    """A personalised file holds a stack. In earlier releases, it held a single additive model."""
    _, stack, test = fit(levels, is_crossed=True)
    for model in (stack, stack.federated):
        loaded = load(stack.table, model.to_tensors())
        assert np.array_equal(loaded.predictor.outputs(test.values), model.outputs(test.values))


def test_a_damaged_file_is_refused():
    stack = fit("ny").stack
    tensors = stack.to_tensors()
    for name, tensor in tensors.items():
        others = {key: value for key, value in tensors.items() if key != name}
        for damaged in ({}, {name: tensor * np.nan}, {name: tensor[None]}):  # missing, NaN, wrong shape
            with pytest.raises(InvalidTensorFile):
                load(stack.table, others | damaged)
    # The table has two inputs, so these trees split on columns that do not exist.
    with pytest.raises(InvalidTensorFile, match="out of range"):
        load(stack.table, tensors | {"boosting.columns": tensors["boosting.columns"] + 2})


def test_a_stack_keeps_other_notices_at_any_site():
    stack = fit(REGRESSION).stack
    notice = Notice("unfinished", "The study has not finished.")
    model = replace(load(stack.table, stack.to_tensors()), notices=(notice,))
    assert model.at_site("b").at_site("a").notices == (notice,)
