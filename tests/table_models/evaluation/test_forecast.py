"""`new` says before the budget is spent that the noise will hide a model's score."""

import numpy as np
import pandas as pd
import pytest

import fedbucket

pytestmark = [pytest.mark.lengthy, pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")]


def simulate(target, rows):
    random = np.random.default_rng(0)
    x = random.normal(size=rows)
    targets = {
        "number": x + random.normal(size=rows),
        "common": x + random.logistic(size=rows) > 0,
        "rare": x + random.logistic(size=rows) > 3.7,
        "classes": np.array(list("abcdefgh"))[np.argsort(np.argsort(x + random.normal(size=rows))) % 8],
    }
    return pd.DataFrame({"x": x.round(2), "y": targets[target]})


def find_forecast(study):
    return [notice for notice in study.notices if notice.code == "no-evaluation"]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("target", "rows", "has_score"),
    [
        ("number", 1000, False),
        ("number", 4000, True),
        ("rare", 1000, False),
        ("common", 1000, True),
        ("classes", 800, False),
    ],
)
def test_forecast_agrees_with_the_study(target, rows, has_score):
    study = fedbucket.new(simulate(target, rows), sites=2, target="y")
    metrics = study.run(baselines=False, quiet=True).model().evaluation.metrics
    assert bool({"auc", "r2"} & metrics.keys()) == has_score
    assert bool(find_forecast(study)) != has_score


def test_forecast_names_enough_rows():
    (notice,) = find_forecast(fedbucket.new(simulate("number", 1000), sites=2, target="y"))
    assert "3,200 rows" in notice.remedy
    assert not find_forecast(fedbucket.new(simulate("number", 3200), sites=2, target="y"))


def test_exact_study_needs_no_forecast():
    assert not find_forecast(fedbucket.new(simulate("number", 300), sites=2, target="y", privacy=False))
