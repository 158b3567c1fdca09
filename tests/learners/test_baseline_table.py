"""The baseline table of a statistics study, against NumPy on the pooled rows."""

import csv
import io

import numpy as np
import pytest

from fedbucket.exchange.errors import SettingsError
from fedbucket.learners.statistics.baseline import baseline_table
from fedbucket.learners.statistics.estimates import Counting, count_error
from fedbucket.learners.sum_learner import run_in_memory
from fedbucket.report.baseline_table import format_csv
from fedbucket.report.statistics import render
from fedbucket.tables.columns import Split
from tests.support.tables import PATIENTS, PRIVACY, patients, schema, table_settings

ROWS = patients(2400, np.random.default_rng(0))
ROWS.values["age"][::10] = np.nan
RANGED = PATIENTS | {"age": {"kind": "numeric", "range": [20, 90]}, "ph": {"kind": "numeric", "range": [7, 7.8]}}


def study_of(inputs=PATIENTS, privacy=PRIVACY, **table):
    settings = table_settings(rounds=1, privacy=privacy, table=schema(inputs, model="statistics", **table))
    return Counting(settings, settings.table, settings.guarantee, count_error(settings))


def tabulate(study, seed=0):
    state = run_in_memory(study.learner, Split(ROWS, ROWS.take(slice(0))), np.random.default_rng(seed).standard_normal)
    return baseline_table(study, state)


def cells(table, column, statistic, level=""):
    key = (column, statistic, level)
    return next(line["cells"] for line in table["lines"] if (line["column"], line["statistic"], line["level"]) == key)


def test_without_noise_each_group_has_the_counts_and_means_of_its_rows():
    table = tabulate(study_of(privacy={"mechanism": "none"}, baseline={"by": "y"}))
    assert table["groups"] == ["all", "y: 0", "y: 1"]
    for index, rows in enumerate([ROWS, *(ROWS.take(ROWS.values["y"] == level) for level in (0, 1))]):
        age = rows.values["age"]
        assert cells(table, "", "count")[index] == {"value": pytest.approx(len(rows)), "noise": 0}
        assert cells(table, "age", "mean")[index]["value"] == pytest.approx(np.nanmean(age))
        assert cells(table, "age", "missing")[index]["share"] == pytest.approx(np.isnan(age).mean())
        assert cells(table, "ward", "count", "b")[index]["value"] == pytest.approx((rows.values["ward"] == 1).sum())
        for statistic, share in {"lower quartile": 0.25, "median": 0.5, "upper quartile": 0.75}.items():
            assert cells(table, "age", statistic)[index]["value"] == pytest.approx(np.nanquantile(age, share), abs=1.5)


@pytest.mark.parametrize("baseline", [None, {"by": "y"}])
def test_the_stated_noise_is_the_spread_over_repeated_studies(baseline):
    study = study_of(RANGED, baseline=baseline)
    tables = [tabulate(study, seed) for seed in range(80)]
    for key in [("", "count"), ("age", "mean"), ("age", "median"), ("ph", "lower quartile"), ("age", "missing")]:
        repeats = [cells(table, *key)[-1] for table in tables]
        ratio = np.std([each["value"] for each in repeats]) / np.mean([each["noise"] for each in repeats])
        assert 0.7 < ratio < 1.3, key


def test_an_empty_group_gets_no_mean_and_a_rare_learned_level_no_name():
    inputs = RANGED | {"ward": {"kind": "category", "levels": ["a", "b", "c", "secret"]}}
    table = tabulate(study_of(inputs, baseline={"by": "ward"}, learned=["ward"]))
    assert table["groups"][-1] == "ward: (other or missing)"
    assert cells(table, "age", "mean")[-1] == {}
    assert "secret" not in str(table)


def test_without_the_setting_a_study_keeps_its_plan_and_tensors():
    learner = study_of(RANGED).learner
    assert [(each.size, each.share) for each in learner.plan] == [(57, 1.0)]
    assert "statistics.groups" not in learner.initial_state()


def test_groups_must_be_the_levels_of_a_category():
    with pytest.raises(SettingsError, match="expected a category"):
        study_of(baseline={"by": "age"})


def test_names_stay_text_in_the_csv_and_on_the_page():
    table = tabulate(study_of(RANGED | {"ward": {"kind": "category", "levels": ["=1+1", "<b>", "c"]}}))
    rows = {row["level"]: row for row in csv.DictReader(io.StringIO(format_csv(table)))}
    assert float(rows["'=1+1"]["share"]) == pytest.approx(1 / 3, abs=0.05)
    found = {"federation": "x", "clients": [], "not_counted": [], "statement": "", "error": 1.0, "columns": {}}
    assert "&lt;b&gt;" in render(found | {"baseline": table})
