"""Risks that are too flat are warned of."""

import numpy as np
import pandas as pd
import pytest

from benchmarks.tables.slope_coverage import count_risks, measure_design
from fedbucket.reports.runs.table_models import read_bucket_model
from fedbucket.table_models.evaluation.calibration_line import warn_of_slope
from tests.support.data.tables import TableFederation, schema, table_settings
from tests.support.federations.sum_rounds import run_with_absences

LEVELS = [f"level{number}" for number in range(60)]
EFFECTS = np.random.default_rng(0).normal(0, 1.5, (2, len(LEVELS)))
MANY_LEVELS = {name: {"kind": "category", "levels": LEVELS} for name in ("film", "rater")}
ROUNDS = 15


def simulate(rows, seed):
    random = np.random.default_rng(seed)
    films, raters = random.integers(len(LEVELS), size=(2, rows))
    liked = random.logistic(size=rows) < EFFECTS[0, films] + EFFECTS[1, raters]
    return pd.DataFrame({"film": np.take(LEVELS, films), "rater": np.take(LEVELS, raters), "y": liked.astype(int)})


@pytest.mark.lengthy
def test_a_model_with_flat_risks_warns(tmp_path):
    settings = table_settings(rounds=ROUNDS, examples=2000, table=schema(MANY_LEVELS))
    frames = {site: simulate(2500, seed) for seed, site in enumerate(settings.roster)}
    federation = TableFederation(tmp_path, settings, frames=frames)
    run_with_absences(federation, lambda _: "")
    model = read_bucket_model(federation.parent_bucket, "study")
    with pytest.warns(UserWarning, match="too flat.*personalize"):
        model.predict_proba(simulate(100, seed=9))


def count_flat_risks(slope, rows=4000):
    random = np.random.default_rng(0)
    logits = random.normal(0, 1.3, rows)
    return count_risks(logits / slope + 0.2, random.logistic(size=rows) < logits, noise_sd=1.6, random=random)


@pytest.mark.parametrize(("slope", "words"), [(1.8, ["flat"]), (0.6, ["extreme"]), (1, []), (-1, []), (1.1, [])])
def test_only_a_slope_that_is_clearly_off_warns(slope, words):
    notices = warn_of_slope(count_flat_risks(slope, rows=40_000), remedy="")
    assert [notice.sentence.partition(":")[0].split()[-1] for notice in notices] == words


@pytest.mark.lengthy
def test_the_interval_covers_the_slope():
    covered, runs = measure_design("normal", slope=1.8, rows=400, noise_sd=1.6, runs=50)["covered"]["slope"]
    assert runs == 50
    assert covered >= 45
