"""Validations, counts and per-site statistics through the commands, locally and in a consortium."""

import csv
import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from scipy.special import expit
from sklearn.metrics import brier_score_loss, roc_auc_score

import fedbucket
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.versions import read_requirement
from fedbucket.reports.content.reader import read_result
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.validation.proposal import ValidationRequest
from fedbucket.tables.rows.inclusion import parse_criteria, with_criteria
from tests.support.data.tables import PATIENTS, schema, table_settings
from tests.support.studies.member_folders import ROWS, TABLE, MemberFolders, read_json, run, text

DISCLOSURE = "every party sees each site's own figures"
# A risk score, as a TOML file. It gives the same risks as the column `risk` of `frames`.
SCORE = """link = "logit"
intercept = -3
[coefficients]
AGE = 0.04
ward = { B = 1 }
[points]
age = [[70, 0.5]]
"""


@pytest.fixture
def frames(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    frames = {}
    for seed, (site, rows) in enumerate({"east": 400, "north": 250, "west": 150}.items()):
        random = np.random.default_rng(seed)
        age = random.integers(20, 90, rows)
        ward = random.choice(["a", "b"], rows)
        ward_effect = np.where(ward == "b", 1.0, 0.0)
        old_age_effect = np.where(age >= 70, 0.5, 0.0)
        risk = expit(0.04 * age - 3 + ward_effect + old_age_effect)
        columns = {"age": age, "ward": ward, "risk": risk, "days": np.ceil(random.exponential(100 / risk))}
        frames[site] = pd.DataFrame(columns | {"ill": np.where(random.random(rows) < risk, "yes", "no")})
        frames[site].to_csv(f"{site}.csv", index=False)
    return frames


def run_exact_study(name, *options, files=("east.csv", "north.csv", "west.csv")):
    """Propose and run an exact study, and return the output of `new` and the run's summary."""
    proposed = run("new", name, "--no-privacy", *options, "--from", *files)
    assert proposed.exit_code == 0, proposed.output
    return text(proposed), read_json("run", f"{name}/federation.toml", "--simulate")


@pytest.mark.lengthy
@pytest.mark.parametrize("source", [("--validate-column", "RISK"), ("--validate", "score.toml")])
def test_column_and_score_figures_match_scikit_learn(frames, tmp_path, source):
    (tmp_path / "score.toml").write_text(SCORE)
    output, summary = run_exact_study("check", *source, "--target", "ill", "--by", "Ward", "--include", "age >= 30")
    assert DISCLOSURE in output
    validation = summary["validation"]
    pooled = pd.concat(frames.values())
    parts = [(validation["overall"], pooled), (validation["groups"]["ward: b"], pooled[pooled.ward == "b"])]
    parts += [(validation["sites"][site], frame) for site, frame in frames.items()]
    for part, frame in parts:
        rows = frame[frame.age >= 30]
        assert part["rows"]["value"] == pytest.approx(len(rows))
        assert part["metrics"]["auc"]["value"] == pytest.approx(roc_auc_score(rows.ill == "yes", rows.risk), abs=1e-3)
        assert part["metrics"]["brier"]["value"] == pytest.approx(brier_score_loss(rows.ill == "yes", rows.risk))
    run("export", "check", "--to", "csv")
    with (tmp_path / "runs/check/csv/auc-by-site.csv").open() as file:
        exported = {row["site"]: float(row["AUC"]) for row in csv.DictReader(file)}
    assert exported["west"] == validation["sites"]["west"]["metrics"]["auc"]["value"]
    assert exported["random effects"] == validation["random_effects"]["auc"]["mean"]["value"]
    page = (tmp_path / "runs/check/report.html").read_text()
    assert all(part in page for part in ("AUC by site", "Heterogeneity of 3 sites", "Calibration"))


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:.*outside the learned range")
@pytest.mark.filterwarnings("ignore:The predictions take the mean of the sites")
@pytest.mark.parametrize(
    "model", [("--model", "glm", "--site-effects"), pytest.param(("--model", "trees"), marks=pytest.mark.slow)]
)
def test_model_validation_warns_of_training_sites(frames, model):
    run_exact_study("fitted", *model, files=("east.csv", "north.csv"))
    output, summary = run_exact_study("check", "--validate", "fitted")
    assert "east, north took part in training" in output
    assert "east, north took part in training" in summary["model_warnings"][0]
    for site, frame in frames.items():
        risks = fedbucket.load("runs/fitted/model.safetensors").at_site(site).predict_proba(frame)[:, 1]
        brier = summary["validation"]["sites"][site]["metrics"]["brier"]["value"]
        assert brier == pytest.approx(brier_score_loss(frame.ill == "yes", risks))


@pytest.mark.lengthy
def test_wrong_units_and_incomplete_rows_are_reported(frames):
    run_exact_study("fitted", "--model", "glm", "--input", "age", "--input", "ward")
    # North records ages in months, and 30 of east's 400 rows lack an age.
    frames["north"].assign(age=12 * frames["north"].age).to_csv("north.csv", index=False)
    frames["east"].assign(age=frames["east"].age.mask(frames["east"].index < 30)).to_csv("east.csv", index=False)
    assert "--same-unit" in text(run("new", "refused", "--validate", "fitted", "--from", "north.csv", "east.csv"))
    _, summary = run_exact_study("check", "--validate", "fitted", "--same-unit", "age")
    _training_sites_warning, unit_warning = summary["model_warnings"]
    assert unit_warning.startswith("About 100 % of the rows at north have")
    assert summary["validation"]["sites"]["east"]["rows"]["value"] == pytest.approx(370)
    assert ["left out: input missing, unlisted or not valid (age and ward)", 30] in summary["tables"][-1]["rows"]


@pytest.mark.lengthy
def test_a_cox_model_needs_a_horizon_and_no_privacy(frames):
    run_exact_study("cox", "--time", "days", "--event", "ill", "--input", "age")
    for options, advice in (((), "--horizon"), (("--horizon", 200), "--no-privacy")):
        assert advice in text(run("new", "refused", "--validate", "cox", *options, "--from", "west.csv"))
    _, summary = run_exact_study("check", "--validate", "cox", "--horizon", 200, "--no-per-site")
    assert "observed over expected up to days = 200 was" in str(read_result(summary).answer)
    validation = summary["validation"]
    assert validation["sites"] == {}
    assert summary["settings"]["secure_aggregation"] is not None
    assert validation["overall"]["metrics"]["concordance"]["value"] > 0.6
    assert validation["overall"]["metrics"]["observed_over_expected"]["value"] == pytest.approx(1, abs=0.1)


def test_percentages_are_refused_as_risks(frames, tmp_path):
    frames["east"].assign(risk=100 * frames["east"].risk).to_csv("east.csv", index=False)
    refused = run("new", "check", "--validate-column", "risk", "--from", "east.csv")
    assert "Divide percentages by 100" in text(refused)
    assert not (tmp_path / "check").exists()


def test_per_site_results_exclude_secure_aggregation_and_training():
    for model, masked in (("statistics", True), ("additive", False)):
        table = schema(PATIENTS, model=model, method=2, per_site=True)
        with pytest.raises(SettingsError, match=r"table\.per_site"):
            table_settings(rounds=1, quorum=3, masked=masked, table=table)


@pytest.mark.lengthy
def test_each_site_gets_its_exact_count_and_baseline_table(frames):
    run("new", "study", "--no-privacy", "--include", "age >= 50", "--from", "east.csv", "north.csv", "west.csv")
    statistics = read_json("statistics", "study/federation.toml", "--per-site")
    baseline = statistics["baseline_by_site"]
    lines = {line["statistic"]: line["cells"] for line in baseline["lines"] if line["column"] == "days"}
    for index, site in enumerate(baseline["groups"]):
        days = frames[site].days[frames[site].age >= 50]
        assert statistics["eligible"]["sites"][site]["value"] == pytest.approx(len(days))
        figures = [lines[name][index]["value"] for name in ("mean", "standard deviation", "median")]
        assert figures == pytest.approx([days.mean(), days.std(), days.median()])
    assert baseline["groups"] == list(frames)


@pytest.mark.lengthy
def test_a_private_count_takes_one_round_and_a_small_epsilon(frames, tmp_path):
    run("new", "study", "--from", "east.csv", "north.csv", "west.csv")
    statistics = read_json("statistics", "study/federation.toml", "--counts", "--per-site")
    assert statistics["epsilon"] == 0.5
    assert len(list(tmp_path.glob("runs/study/*/buckets/parent/**/models/*"))) == 2  # the initial and the final model
    for site, count in statistics["eligible"]["sites"].items():
        assert count["error"] == pytest.approx(7.03, abs=0.05), "the full noise of ε = 0.5 at δ = 1e-5"
        assert count["value"] == pytest.approx(len(frames[site]), abs=40)


@pytest.mark.lengthy
def test_consortium_validates_and_counts_at_a_new_member(tmp_path):
    consortium = MemberFolders(tmp_path, budget=12.0)
    consortium.start(table=TABLE)
    assert "has not finished" in text(run("start", "--validate", "first", "--parent", consortium.bucket.url))
    for client in ("alder", "birch"):
        consortium.approve(client)
    consortium.step(12)
    consortium.join("cedar")
    options = ("--parent", consortium.bucket.url, "--set", f"client.cedar.examples={ROWS}")
    assert "alder, birch took part in training" in text(run("start", "--validate", "first", *options))
    requirement = read_requirement(consortium.bucket, "grove.first-validation")
    assert requirement.version == fedbucket.__version__
    counts = ("--statistics", "--counts", "--per-site")
    assert DISCLOSURE in text(run("start", "--from", "first", "--name", "size", *counts, *options))
    for name in ("first-validation", "size"):
        consortium.sweep("birch")  # birch learns of a study only through its cloud function
        for client in ("alder", "birch", "cedar"):
            assert "Results are per site" in text(consortium.approve(client, "--study", name))
        consortium.step(5)
        assert run("verify", "--parent", consortium.bucket.url, "--study", name).exit_code == 0
    report = json.loads(run("report", consortium.file("cedar"), "--study", "first-validation", "--json").stdout)
    assert report["summary"]["validation"]["sites"]["cedar"]["metrics"]["auc"]["value"] == pytest.approx(0.8, abs=0.15)
    counted = read_json("statistics", "--parent", consortium.bucket.url, "--study", "size", "--out", tmp_path / "size")
    assert counted["eligible"]["sites"]["birch"]["value"] == pytest.approx(ROWS, abs=40)
    assert read_settings(consortium.bucket, "grove.size").total_rounds == 1


@pytest.mark.lengthy
def test_inclusion_criteria_carry_over_unless_replaced(frames):
    run_exact_study("fitted", "--model", "glm", "--include", "age >= 50")
    pooled = pd.concat(frames.values())
    # A new criterion replaces the model's criterion on the same column, and is added to the others.
    expected = {
        "same": ((), pooled.age >= 50),
        "narrower": (("--include", "ward = b"), (pooled.age >= 50) & (pooled.ward == "b")),
        "younger": (("--include", "age < 50"), pooled.age < 50),
    }
    for name, (options, is_included) in expected.items():
        _, summary = run_exact_study(name, "--validate", "fitted", *options)
        assert summary["validation"]["overall"]["rows"]["value"] == pytest.approx(is_included.sum())


@pytest.mark.lengthy
def test_a_model_of_mostly_zero_costs_is_validated_with_a_range(frames, tmp_path):
    for site, frame in frames.items():
        frame["cost"] = np.where(frame.index % 20 == 0, 10 * frame.days, 0)
        frame[["age", "cost"]].to_csv(f"{site}.csv", index=False)
    run_exact_study("fit", "--model", "glm", "--family", "gaussian", "--target", "cost", "--no-site-effects")
    proposed = run("new", "check", "--no-privacy", "--validate", "fit", "--from", "east.csv", "north.csv", "west.csv")
    assert "give it a `range`" in text(proposed)

    summary = read_json("run", "check/federation.toml", "--simulate", "--set", "table.columns.cost.range=[0,20000]")
    pooled = pd.concat(frames.values())
    least_squares_line = np.polyfit(pooled.age, pooled.cost, deg=1)
    errors = np.polyval(least_squares_line, pooled.age) - pooled.cost
    metrics = summary["validation"]["overall"]["metrics"]
    assert metrics["mae"]["value"] == pytest.approx(errors.abs().mean(), rel=0.01)


@pytest.mark.lengthy
@pytest.mark.parametrize("has_outliers", [False, True])
def test_a_private_validation_warns_only_of_clipping_that_matters(frames, has_outliers):
    generator = np.random.default_rng(0)
    for site in ("east", "north", "west"):
        age = generator.normal(60, 10, 4000).round()
        days = age + generator.normal(0, 5, 4000).round()
        if has_outliers:
            days[:40] = np.geomspace(200, 20_000, 40).round()
        pd.DataFrame({"age": age, "days": days}).to_csv(f"{site}.csv", index=False)
    run("new", "check", "--validate-column", "age", "--target", "days", "--from", "east.csv", "north.csv", "west.csv")
    output = text(run("run", "check/federation.toml", "--simulate"))
    assert ("were clipped at" in output) == has_outliers


@pytest.mark.lengthy
def test_methods_claim_no_exclusion_if_the_model_requires_no_input(frames):
    # The default additive model also scores a row whose age is missing.
    run_exact_study("fit", "--target", "ill", "--input", "age")
    run("new", "check", "--validate", "fit", "--from", "east.csv", "north.csv", "west.csv")
    run("run", "check/federation.toml", "--simulate")
    page = Path("runs/check/report.html").read_text()
    assert "We validated" in page
    assert "unlisted or invalid input" not in page


@pytest.mark.lengthy
def test_a_proposal_from_a_schema_keeps_the_models_criteria_unless_replaced(frames):
    run_exact_study("fitted", "--model", "glm", "--include", "age >= 50")
    table = read_federation(Path("fitted/federation.toml")).table
    request = ValidationRequest(model=Path("runs/fitted/model.safetensors").read_bytes())
    for condition, expected in {"ward = b": ["age >= 50", "ward = b"], "age < 50": ["age < 50"]}.items():
        proposed = request.propose_from_schema(with_criteria(table, [condition]), Scope())
        assert proposed.include == parse_criteria(table, expected)
