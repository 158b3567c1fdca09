"""Scoring warns of a category that is empty far more often than in training."""

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.local.run import run_federation
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from tests.support.data.site_tables import draft_study

WITH_EMPTY_LEVEL = RegressionRequest(private=False, references=["grade="])


def make_loans(empty_share):
    generator = np.random.default_rng(0)
    grades = np.where(generator.random(2000) < empty_share, "", generator.choice(["a", "b"], 2000))
    return pd.DataFrame({"grade": grades, "bad": generator.binomial(1, np.where(grades == "a", 0.2, 0.6))})


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("analysis", "trained", "lost"), [(None, 0.02, 0.2), (None, 0.7, 1), (WITH_EMPTY_LEVEL, 0.05, 0.5)]
)
def test_lost_grades_are_named(tmp_path, analysis, trained, lost):
    draft_study(tmp_path, [make_loans(trained)], analysis, target="bad").trial.write()
    federation = tmp_path / "study/federation.toml"
    run, _ = run_federation(federation, tmp_path / "run", simulate=True, baselines=False, report=False)
    model = fedbucket.load(run.model).at_site("site0")
    model.predict(make_loans(trained))  # a warning would fail the test
    model.predict(make_loans(1).head(1))
    with pytest.warns(UserWarning, match=r"'grade': \d+ of 2000 values missing"):
        model.predict(make_loans(lost))
