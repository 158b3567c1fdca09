"""A private classifier's level rounds make each class's predicted risks add up to its rows."""

import json

import numpy as np
import pandas as pd
import pytest

from fedbucket.learners.kinds import kind_of
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.table_models.additive.class_levels import step_class_levels, sum_class_levels
from fedbucket.table_models.additive.table_model import load_additive
from fedbucket.table_models.sums.learner import Total
from tests.support.data.site_tables import draft_study
from tests.support.learners.drafted_fits import run_draft
from tests.support.learners.sensitivity import measure_sensitivities

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def draft(folder, cuts, count=6000):
    """Return the settings and the rows of a study whose inputs nearly separate the classes between the `cuts`."""
    generator = np.random.default_rng(0)
    inputs = generator.normal(size=(count, 8)).round(2)
    scores = 8 * inputs[:, :3].sum(axis=1) + generator.logistic(size=count)
    classes = np.array(["a", "b", "c"])[np.searchsorted(np.quantile(scores, cuts), scores)]
    rows = pd.DataFrame(inputs, columns=[f"x{index}" for index in range(8)]).assign(y=classes)
    return draft_study(folder, [rows[start::3] for start in range(3)], target="y").settings, rows


def with_method(settings, method):
    content = settings.model_dump(mode="json")
    content["table"]["method"] = method
    return type(settings).model_validate_json(json.dumps(content))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("cuts", [[0.98], [0.02], [0.5, 0.98]])
def test_a_rare_class_is_predicted_as_often_as_it_occurs(tmp_path, cuts):
    settings, rows = draft(tmp_path, cuts)
    ratios = []
    for seed in range(6):
        model = load_additive(TableModelFile(settings.table, run_draft(settings, tmp_path, seed), privacy=""), "it")
        observed = rows.y.value_counts()[list(model.classes)]
        ratios.append(model.predict_proba(rows).sum(axis=0) / observed.to_numpy())
    errors = np.abs(np.array(ratios) - 1)
    assert errors.max() < 0.25
    assert errors.mean(axis=0).max() < 0.12


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize(("cuts", "refusals"), [([0.985], {3, 4}), ([0.015], {3, 4}), ([0.7], {0}), ([0.5, 0.9], {0})])
def test_two_classes_are_not_predicted_if_the_noise_hides_the_rarer_total(tmp_path, cuts, refusals):
    settings, _ = draft(tmp_path, cuts, count=600)
    files = [TableModelFile(settings.table, run_draft(settings, tmp_path, seed), privacy="") for seed in range(4)]
    assert sum("cannot predict" in str(load_additive(file, "it").notices) for file in files) in refusals


@pytest.mark.parametrize("classes", [2, 3, 7])
def test_a_row_adds_a_vector_of_norm_at_most_one(classes):
    probabilities = np.vstack([np.random.default_rng(0).dirichlet([0.3] * classes, 2000), np.eye(classes)])
    norms = [np.linalg.norm(sum_class_levels(row[None], np.array([0]), np.ones(1))) for row in probabilities]
    assert max(norms) == pytest.approx(1)


@pytest.mark.lengthy
@pytest.mark.parametrize("cuts", [[0.7], [0.3, 0.7]])
def test_no_global_model_raises_the_sensitivity(tmp_path, cuts):
    settings, _ = draft(tmp_path, cuts, count=600)
    learner = kind_of(settings).learner
    is_level = [planned.kind == "level" for planned in learner.plan]
    assert measure_sensitivities(learner, probes=8)[is_level].max() <= 1


@pytest.mark.parametrize(("noise_sd", "factor"), [(0.0, 0.5), (10.0, 0.75)])
def test_a_step_scales_the_odds_and_is_damped_by_the_noise(noise_sd, factor):
    # The second class has 10 rows fewer than predicted, and both classes have the variance 20.
    values = np.array([10 * 0.5**0.5, -10 * 0.5**0.5, 20 * 2**0.5, 20 * 2**0.5])
    moved = step_class_levels({"model.intercept": np.array([-3.0])}, Total(values, noise_sd))
    assert moved["model.intercept"] == pytest.approx([-3 + np.log(factor / (2 - factor)) / 2])


@pytest.mark.lengthy
def test_only_a_new_private_classifier_has_level_rounds(tmp_path):
    settings, _ = draft(tmp_path, [0.7], count=600)
    plan = kind_of(settings).learner.plan
    assert [planned.kind for planned in plan[-4:]] == ["level", "level", "evaluation", "evaluation"]
    assert sum(planned.share for planned in plan if not planned.held_out) == pytest.approx(1)
    assert len(kind_of(with_method(settings, 2)).learner.plan) == len(plan) - 2
