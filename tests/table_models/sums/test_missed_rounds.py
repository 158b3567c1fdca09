"""A figure from a round that lacked a site is withheld if it is a count, and otherwise names its sites."""

import re

import numpy as np
import pandas as pd
import pytest

from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.names import Names
from fedbucket.protocol import keys
from fedbucket.reports.content.bucket import read_assessment, read_bucket
from fedbucket.reports.content.reader import read_findings, read_result
from fedbucket.reports.runs.table_models import read_bucket_model
from fedbucket.ui.console.case import describe_accuracy
from tests.support.data.tables import PRIVACY, TableFederation, schema, table_settings
from tests.support.federations.sum_rounds import NO_PRIVACY, run_with_absences

pytestmark = pytest.mark.lengthy

ROWS = 1000
RISKS = {"north": 0.6, "south": 0.2}
NORTH_ONLY = "at north only, without south"
SMOKER = {"smoker": {"kind": "category", "levels": ["0", "1"]}}
SURVIVAL = {"time": "days", "event": "1", "grid": [50, 100]}
TIMED = SMOKER | {"drinker": SMOKER["smoker"], "days": {"kind": "numeric"}}
STUDIES = {
    "glm": schema(SMOKER, model="glm", glm={"family": "binomial"}),
    "survival": schema(TIMED, model="survival", survival=SURVIVAL),
    "curves": schema({"days": {"kind": "numeric"}}, model="survival", survival=SURVIVAL | {"inputs": []}),
    "additive": schema(SMOKER, holdout="secret", site_effects=True),
    "trees": schema(SMOKER, model="trees", holdout="secret"),
    "counts": schema(SMOKER, model="counts"),
    "statistics": schema(SMOKER, model="statistics"),
    "validation": schema({"risk": {"kind": "numeric"}}, model="validation", validation={"column": "risk"}),
}


def simulate(site):
    random = np.random.default_rng(0)
    smoker = random.integers(0, 2, ROWS)
    drinker = random.integers(0, 2, ROWS)
    risk = RISKS[site] + 0.2 * (smoker - 0.5)
    died = random.random(ROWS) < risk
    days = np.where(died, random.integers(1, 100, ROWS), 100)
    return pd.DataFrame({"smoker": smoker, "drinker": drinker, "risk": risk, "days": days, "y": died.astype(int)})


class Study:
    """A finished study in which south has missed the rounds that `select` picks from those of one kind."""

    def __init__(self, folder, name, kind=None, select=slice(-1, None), privacy=PRIVACY, absent=("south",), **table):
        rounds = {"glm": 8, "survival": 8, "additive": 2, "trees": 2}.get(name, 1)
        table = STUDIES[name] | table
        self.settings = table_settings(RISKS, rounds, quorum=1, examples=ROWS, table=table, privacy=privacy)
        plan = kind_of(self.settings).plan
        missed = [number for number, planned in enumerate(plan) if kind in (planned.kind, "all")][select]
        federation = TableFederation(folder, self.settings, frames={site: simulate(site) for site in RISKS})
        run_with_absences(federation, lambda round_: absent if round_ in missed else ())
        self.store = federation.parent_bucket
        self.summary, _ = read_bucket(self.store, "study")
        self.result = read_result(self.summary)
        self.text = " ".join([str(self.result.answer), *self.result.context])
        self.data = {table.name: table.frame() for table in self.result.data}


def test_complete_study_states_its_counts(tmp_path):
    study = Study(tmp_path, "glm")
    deaths = sum(simulate(site).y.sum() for site in RISKS)
    assert study.summary["regression"]["cases"] == pytest.approx(deaths, abs=100)
    assert "without" not in study.text


@pytest.mark.parametrize("name", ["glm", "survival"])
def test_events_of_one_site_are_withheld(tmp_path, name):
    study = Study(tmp_path, name, "totals")
    assert study.summary["regression"]["cases"] is None
    assert "had y" not in study.text
    assert study.summary["regression"]["rows"] == pytest.approx(2 * ROWS, rel=0.1)
    assert "made without south" in " ".join(map(str, study.result.notices))
    assert read_bucket_model(study.store, "study").estimates.cases is None


def test_events_of_a_void_round_are_withheld(tmp_path):
    assert Study(tmp_path, "glm", "totals", absent=RISKS).summary["regression"]["cases"] is None


def test_another_missed_round_costs_no_figure(tmp_path):
    study = Study(tmp_path, "survival", "totals")
    assert "without south" not in str(study.result.answer)
    study = Study(tmp_path, "survival", "fit", slice(1))
    assert study.summary["regression"]["cases"] is not None


@pytest.mark.parametrize("name", ["glm", "additive"])
def test_rows_of_the_last_fitting_round_are_withheld(tmp_path, name):
    study = Study(tmp_path, name, "fit")
    assert study.summary["row_flow"]["counts"] is None
    assert study.summary.get("regression", {}).get("rows") is None
    assert [stage.label for stage in study.result.flow.stages] == ["Declared by the sites"]


@pytest.mark.parametrize(("name", "privacy"), [("survival", PRIVACY), ("survival", NO_PRIVACY), ("curves", PRIVACY)])
def test_curve_names_its_sites(tmp_path, name, privacy):
    study = Study(tmp_path, name, "curves", privacy=privacy)
    assert str(study.result.answer).endswith(f"{NORTH_ONLY}.")
    (rows,) = re.findall(r"([\d,]+) rows", study.text)
    assert int(rows.replace(",", "")) == pytest.approx(ROWS, rel=0.1)
    assert study.data["survival"].survival.iloc[-1] == pytest.approx(1 - RISKS["north"], abs=0.05)
    assert set(study.data["survival"].sites) == {"north"}
    assert NORTH_ONLY in " ".join(study.result.methods)
    captions = [exhibit.caption for exhibit in study.result.exhibits if exhibit.name.startswith("survival")]
    assert [NORTH_ONLY in caption for caption in captions] == [True, True]


def test_unknown_round_is_not_taken_for_a_complete_one(tmp_path, monkeypatch):
    study = Study(tmp_path, "survival", "curves")
    for number in range(1, study.settings.total_rounds):
        study.store.remove(str(keys.Model("study", number)))
    monkeypatch.setattr(
        "fedbucket.aggregator.diagnostics.public_view.can_read_rounds", lambda *_: False
    )  # as for a member
    fields = read_assessment(study.store, study.settings, study.settings.total_rounds)
    assert str(read_findings(study.settings, fields).answer).endswith("possibly without south.")
    assert fields["regression"]["cases"] is None


@pytest.mark.parametrize("privacy", [PRIVACY, NO_PRIVACY], ids=["private", "exact"])
def test_fit_without_a_site_has_its_own_rows(tmp_path, privacy):
    study = Study(tmp_path, "glm", "all", slice(None), privacy)
    assert str(study.result.answer).endswith(f"{NORTH_ONLY}.")
    assert study.summary["regression"]["rows"] == pytest.approx(ROWS, rel=0.1)
    assert study.summary["regression"]["cases"] is None
    assert set(study.data["coefficients"].sites) == set(study.data["row-flow"].sites) == {"north"}


@pytest.mark.parametrize(("name", "privacy"), [("additive", PRIVACY), ("trees", NO_PRIVACY)])
def test_evaluation_names_its_sites(tmp_path, name, privacy):
    study = Study(tmp_path, name, "evaluation", privacy=privacy)
    assert str(study.result.answer).endswith(f"{NORTH_ONLY}.")
    assert study.summary["evaluation"]["missing"]["sites"] == ["south"]
    assert "held_out" not in study.summary["row_flow"]["counts"]
    assert "site_effects_score" not in study.summary
    assert set(study.result.main_figures.frame().sites) == {"north"}
    model = read_bucket_model(study.store, "study")
    assert "without south" in describe_accuracy(model, Names(study.settings), None)["Tested on"][0]


def test_missed_binning_round_leaves_the_evaluation_whole(tmp_path):
    study = Study(tmp_path, "additive", "evaluation", slice(1))
    assert "without" not in str(study.result.answer)


@pytest.mark.parametrize(
    ("name", "kind", "privacy"), [("additive", "marginals", PRIVACY), ("trees", "zoom", NO_PRIVACY)]
)
def test_average_of_one_site_is_withheld(tmp_path, name, kind, privacy):
    assert read_bucket_model(Study(tmp_path, name, kind, privacy=privacy).store, "study").averages is None


@pytest.mark.parametrize("per_site", [False, True])
def test_total_count_is_withheld(tmp_path, per_site):
    study = Study(tmp_path, "counts", "fit", privacy=NO_PRIVACY, per_site=per_site)
    assert study.summary["eligible"]["overall"] is None
    assert study.summary["row_flow"]["counts"] is None
    assert "would lack south" in study.text
    assert study.data["eligible"].rows.dropna().tolist() == ([ROWS] if per_site else [])


@pytest.mark.parametrize(
    ("name", "kind", "table"), [("statistics", "histograms", "baseline"), ("validation", "fit", "validation")]
)
def test_report_names_its_sites(tmp_path, name, kind, table):
    study = Study(tmp_path, name, kind, privacy=NO_PRIVACY)
    assert str(study.result.answer).endswith(f"{NORTH_ONLY}.")
    assert "1,000 rows" in study.text
    assert NORTH_ONLY in study.result.exhibits[0].caption
    assert set(study.data[table].sites) == {"north"}
