"""Regression and survival studies from site files to published results, through the commands."""

import csv
import json
import re
from pathlib import Path

import click
import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf
from click.testing import CliRunner

from fedbucket.learners.kinds import kind_of
from fedbucket.local.simulator import Simulator
from fedbucket.protocol.settings import read_federation
from fedbucket.ui.cli import main
from tests.support.learners.regression import TERMS, assert_equals_reference, pool, simulate_sites, write_sites

DEFAULT_GLM = ["--model", "glm", "--target", "y"]
GLM = [*DEFAULT_GLM, "--reference", "stage=1", "--no-site-effects"]
SURVIVAL = ["--time", "years", "--event", "y"]
RUN = ["run", "study/federation.toml"]


@pytest.fixture
def cli(tmp_path, monkeypatch):
    """Run a command in an empty folder, and return its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)  # runs the clients in this process
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)

    def run(*arguments, status=0):
        result = CliRunner().invoke(main, [str(argument) for argument in arguments])
        assert result.exit_code == status, f"{result.output}\n{result.exception!r}"
        return result.stdout if status == 0 else result.output

    return run


def new(cli, frame, *options, status=0):
    return cli("new", "study", *options, "--from", *write_sites(Path(), frame), status=status)


def kaplan_meier(rows, time):
    """Return statsmodels' estimate of survival at the last event before `time`."""
    curve = sm.SurvfuncRight(rows["years"], rows["y"])
    return curve.surv_prob[np.searchsorted(curve.surv_times, time) - 1]


@pytest.mark.lengthy
def test_masked_fit_matches_statsmodels_at_extreme_scales(cli):
    frame = pool(simulate_sites("binomial"))
    frame = frame.assign(age=1e9 + 1e7 * frame["age"], creatinine=1e-6 * frame["creatinine"])
    assert "can reconstruct" in new(cli, frame, *GLM, "--no-privacy", "--reference", "stage=2")
    results = json.loads(cli(*RUN, "--json"))["regression"]
    assert list(Path("runs/study").rglob("*unmask*")), "the run was masked"

    # Fit the reference on columns of ordinary size, and convert the coefficients to the same units.
    rescaled = frame.assign(age=frame["age"] / 1e9, creatinine=frame["creatinine"] * 1e6)
    rescaled["stage"] = pd.Categorical(frame["stage"], ["2", "1", "3"])  # "stage=2" above overrides GLM's "stage=1"
    for coefficient in results["coefficients"]:
        factor = {"age": 1e9, "creatinine": 1e-6}.get(coefficient["term"], 1)
        coefficient.update(
            estimate=coefficient["estimate"] * factor, standard_error=coefficient["standard_error"] * factor
        )
    reference = smf.glm(f"y ~ {TERMS}", rescaled, family=sm.families.Binomial()).fit(tol=1e-13)
    assert_equals_reference(results["coefficients"], reference)
    cli("verify", "runs/study")


@pytest.mark.lengthy
def test_terminal_page_and_export_give_the_same_odds_ratio(cli):
    frame = pool(simulate_sites("binomial"))
    new(cli, frame, *GLM, "--no-privacy")
    printed = cli(*RUN)
    cli("export", "study", "--to", "csv", "--out", "out")
    with Path("out/coefficients.csv").open(encoding="utf-8-sig") as file:
        exported = {row["term"]: row for row in csv.DictReader(file)}
    reference = smf.logit(f"y ~ {TERMS}", frame).fit(disp=False)
    ratio = np.exp(reference.params["C(stage)[T.3]"])
    interval = np.exp(reference.conf_int().loc["C(stage)[T.3]"])
    exported_values = [float(exported["stage: 3"][field]) for field in ("ratio", "ratio_low", "ratio_high")]
    assert exported_values == pytest.approx([ratio, *interval])
    assert "Odds ratio (95" in printed
    for text in (cli(*RUN, "--verbose"), Path("runs/study/report.html").read_text(encoding="utf-8")):
        assert f"{ratio:.2f}" in text
        assert "Missing values" in text
        assert "can disclose individuals" in text

    cli("predict", "study", "site0.csv", "--out", "risks.csv")
    # site0.csv has the first 300 rows.
    np.testing.assert_allclose(pd.read_csv("risks.csv")["probability_1"], reference.predict()[:300], atol=1e-5)


@pytest.mark.lengthy
def test_results_are_printed_even_if_the_report_fails(cli, monkeypatch, caplog):
    def fail(*_):
        click.echo("drawing the page")
        raise ZeroDivisionError

    monkeypatch.setattr("fedbucket.reports.render.page.render", fail)
    new(cli, pool(simulate_sites("binomial")), *GLM, "--no-privacy")
    before, drawing, _ = cli(*RUN).partition("drawing the page")
    assert drawing
    assert "odds ratio" in before
    assert "report.html was not written" in caplog.text


@pytest.mark.lengthy
def test_early_convergence_reports_test_loss(cli):
    new(cli, pool(simulate_sites("binomial")), *GLM, "--no-privacy")
    Path("study/local.toml").write_text('test = "../site0.csv"\n')
    cli(*RUN)
    assert "log_loss by round" in Path("runs/study/report.html").read_text(encoding="utf-8")


@pytest.mark.parametrize("privacy", [["--no-privacy"], pytest.param([], marks=pytest.mark.lengthy)])
def test_site_effects_remove_the_confounding_by_site(cli, privacy):
    # The treatment has no effect. Site 0 treats 20 % and has a risk of 10 %. Site 1 treats 80 % and has a risk of 40 %.
    # So the true odds ratios are 1 for the treatment and 6 for the site.
    treated = np.repeat([1, 0, 1, 0], [600, 2400, 2400, 600])
    site = np.repeat([0, 1], 3000)
    events_per_ten_rows = np.where(site == 0, 1, 4)
    has_event = np.arange(6000) % 10 < events_per_ten_rows
    frame = pd.DataFrame({"site": site, "treated": treated, "y": has_event.astype(int)})
    assert "each site's size" in new(cli, frame, "--model", "glm", "--target", "y", *privacy)
    results = json.loads(cli(*RUN, "--json"))["regression"]
    ratios = {row["term"]: row["ratio"] for row in results["coefficients"]}
    tolerance = 1.7  # a factor, which allows for the privacy noise
    assert 1 / tolerance < ratios["treated: 1"] < tolerance, "unadjusted, it is 2.7"
    assert 6 / tolerance < ratios["site: site1"] < 6 * tolerance
    assert not any("not adjusted" in note for note in results["notes"])
    assert ", adjusted for site." in Path("runs/study/report.html").read_text()
    cli("predict", "study", "site1.csv", "--client", "study/clients/site1.toml", "--out", "risks.csv")
    assert pd.read_csv("risks.csv")["probability_1"].mean() == pytest.approx(0.4, abs=0.06)


@pytest.mark.lengthy
def test_fit_with_inclusion_criterion_and_log_input(cli):
    frame = pool(simulate_sites("binomial"))
    options = ["--input", "log(weight)", "--input", "sex", "--include", "age >= 50", "--robust", "--no-privacy"]
    assert "does not adjust for site" in new(
        cli, frame, "--model", "glm", "--target", "y", "--no-site-effects", *options
    )
    results = json.loads(cli(*RUN, "--json"))["regression"]
    included = frame.query("age >= 50").assign(logged=lambda rows: np.log(rows["weight"]))
    reference = smf.glm("y ~ logged + C(sex)", included, family=sm.families.Binomial()).fit(cov_type="HC0", tol=1e-13)
    coefficients = [row | {"term": row["term"].replace("log(weight)", "logged")} for row in results["coefficients"]]
    assert_equals_reference(coefficients, reference)
    assert results["aic"] == pytest.approx(reference.aic)
    assert any("Sites are not adjusted for" in note for note in results["notes"])
    Path("new.csv").write_text("weight,sex\n80,f\n0,f\n")
    cli("predict", "study", "new.csv", "--out", "risks.csv")
    assert pd.read_csv("risks.csv")["prediction"].isna().tolist() == [False, True]  # log(0) is undefined


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("columns", "options"),
    [(["years", "y"], ["--no-privacy"]), (["years", "y", "age", "sex"], ["--input", "", "--group", "sex"])],
)
def test_survival_curves_need_no_input(cli, columns, options):
    frame = pool(simulate_sites("survival", (1500, 1500)))
    new(cli, frame[["site", *columns]], *SURVIVAL, *options)
    summary = json.loads(cli(*RUN, "--json"))
    assert summary["exit_status"] == 0
    assert summary["regression"]["coefficients"] == []
    assert len(summary["regression"]["curves"]) >= 4
    for point in summary["regression"]["curves"]:
        rows = frame[frame["sex"] == point["group"]] if point["group"] else frame
        expected = kaplan_meier(rows, point["time"])
        # The study with groups is also the private one, so its tolerance allows for noise.
        assert point["survival"] == pytest.approx(expected, abs=0.06 if point["group"] else 0.01)
    assert "event-free survival over time" in Path("runs/study/report.html").read_text(encoding="utf-8")


@pytest.mark.lengthy
@pytest.mark.parametrize(("rows", "warns"), [(150, True), (3000, False)])
def test_new_warns_of_too_few_rows_for_intervals(cli, rows, warns):
    frame = pool(simulate_sites("binomial", [rows] * 3))
    output = new(cli, frame, *GLM, "--no-secure-aggregation")
    printed = " ".join(output.split())
    has_warning = "likely to be withheld with 450" in printed  # three sites of 150 rows
    has_remedy = "secure aggregation with all sites required" in printed
    assert has_warning == warns
    assert has_remedy == warns


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("kind", "options", "name"), [("binomial", GLM, "Logistic regression"), ("survival", SURVIVAL, "Survival analysis")]
)
def test_a_review_names_the_method_as_new_does(cli, kind, options, name):
    assert name in new(cli, pool(simulate_sites(kind)), *options)
    assert kind_of(read_federation(Path("study/federation.toml"))).describe().model.startswith(f"{name} of ")


@pytest.mark.lengthy
def test_new_points_out_numbers_that_may_be_codes(cli):
    assert "if they are codes, pass --reference stage=1" in new(cli, pool(simulate_sites("survival")), *SURVIVAL)


@pytest.mark.lengthy
@pytest.mark.parametrize("option", [["--reference", "stage=1"], ["--group", "stage"]])
def test_rare_numeric_code_is_not_published(cli, option):
    frame = pool(simulate_sites("survival"))
    frame.loc[7, "stage"] = "7"
    new(cli, frame, *SURVIVAL, *option)
    assert read_federation(Path("study/federation.toml")).table.columns["stage"].levels == ("1", "2", "3")


@pytest.mark.lengthy
def test_separation_withholds_its_term_and_the_model_does_not_predict(cli):
    """No row of stage 3 has the event, so that stage's coefficient has no finite estimate."""
    frame = pool(simulate_sites("binomial"))
    new(cli, frame.assign(y=np.where(frame["stage"] == "3", 0, frame["y"])), *GLM, "--no-privacy")
    terms = json.loads(cli(*RUN, "--json"))["regression"]["coefficients"]
    (withheld,) = (term for term in terms if term["estimate"] is None)
    assert withheld["term"] == "stage: 3"
    assert "grows without limit" in withheld["withheld"]
    assert "no finite estimate" in cli("predict", "study", "site0.csv", status=1)


@pytest.mark.lengthy
def test_a_cox_model_predicts_risks_from_the_sites_own_baseline(cli):
    frame = pool(simulate_sites("survival", (600, 600)))
    frame["years"] *= np.where(frame["site"] == 1, 3, 1)  # site 1 survives three times as long
    new(cli, frame, *SURVIVAL, "--no-privacy")
    cli(*RUN)
    assert "--client" in cli("predict", "study", "site0.csv", "--horizon", 3, status=1)
    for site, rows in frame.groupby("site"):
        out = f"risks{site}.csv"
        client = ["--client", f"study/clients/site{site}.toml", "--out", out]
        cli("predict", "study", f"site{site}.csv", "--horizon", 3, *client)
        expected = 1 - kaplan_meier(rows, 3)
        assert pd.read_csv(out)["risk"].mean() == pytest.approx(expected, abs=0.02)


@pytest.mark.lengthy
def test_private_survival_gives_ratios_curves_and_risks(cli):
    new(cli, pool(simulate_sites("survival", (3000, 3000))), *SURVIVAL, "--group", "stage")
    results = json.loads(cli(*RUN, "--json"))["regression"]
    stage = next(row for row in results["coefficients"] if row["term"] == "stage: 3")
    assert stage["ratio_low"] < stage["ratio"]
    assert stage["ratio"] == pytest.approx(np.exp(0.9), rel=0.6)  # the simulated hazard ratio
    assert {point["group"] for point in results["curves"]} == {"1", "2", "3"}
    report = Path("runs/study/report.html").read_text(encoding="utf-8")
    _, _, after_curve_title = report.partition("survival without")
    assert "stage: 1" in after_curve_title
    assert "include the privacy noise" in " ".join(results["notes"])
    cli("predict", "study", "site0.csv", "--horizon", 3, "--out", "risks.csv")
    assert 0.2 < pd.read_csv("risks.csv")["risk"].mean() < 0.35
    assert "horizon" in cli("predict", "study", "site0.csv", "--horizon", 99, status=1)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("column", "value", "new_error", "run_error"),
    [("years", -1.5, "from 0 on in 'years', got '-1.5'", "negative"), ("y", 9, "--missing y=9", "unknown event codes")],
)
def test_negative_times_and_unknown_event_codes_are_refused(cli, column, value, new_error, run_error):
    frame = pool(simulate_sites("survival"))
    spoiled = frame.copy()
    spoiled.loc[7, column] = value
    assert new_error in new(cli, spoiled, *SURVIVAL, status=1)
    new(cli, frame, *SURVIVAL)
    write_sites(Path(), spoiled)
    assert run_error in cli(*RUN, status=1)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("options", "status", "expected"),
    [
        (["--time", "years"], 2, "--event: is missing"),
        (["--model", "logistic", "--target", "y", "--include", "age >= 18"], 1, "--include: the logistic"),
        (["--ridge", 1], 2, "--ridge needs --model glm"),
        (["--time", "yrs", "--event", "y"], 1, "expected a column of every table, got 'yrs'"),
        (["--model", "glm", "--target", "age"], 1, "--bounds LOW HIGH"),
        ([*GLM, "--reference", "stage=7"], 1, "expected one of its levels, got '7'"),
        ([*DEFAULT_GLM, "--input", "log(sex)"], 1, "log(sex) expects a numeric column"),
        ([*DEFAULT_GLM, "--input", "log(height)"], 1, "'height' cannot be an input"),
        ([*DEFAULT_GLM, "--input", ""], 1, "expected at least one"),
        ([*SURVIVAL, "--input", "", "--site-effects"], 1, "needs an input"),
        ([*SURVIVAL, "--group", "age"], 1, "--group"),
    ],
)
def test_new_names_the_option_to_correct_and_writes_nothing(cli, options, status, expected):
    assert expected in new(cli, pool(simulate_sites("survival")), *options, status=status)
    assert not Path("study/federation.toml").exists()


def table_with_event_rate(rate):
    random = np.random.default_rng(0)
    inputs = {name: random.integers(2, size=3500) for name in ("urban", "smoker", "site")}
    has_event = np.arange(3500) < 3500 * rate
    return pd.DataFrame(inputs | {"age": random.integers(18, 45, 3500), "y": has_event.astype(int)})


def test_forecast_uses_the_event_rate_without_storing_it(cli):
    printed = " ".join(new(cli, table_with_event_rate(0.012), *DEFAULT_GLM).split())
    assert "likely to be withheld" in printed
    assert "if 1.2 % have the outcome" in printed
    draft = Path("study/federation.toml").read_text(encoding="utf-8")
    assert not any(text in draft for text in ("0.012", "event_rate", "1.2"))
    assert "if the other sites have the event rate of this table" in cli("check", "study/clients/site0.toml")
    start = ["start", "study/federation.toml", "--task", "table", "--parent", Path("bucket").resolve().as_uri()]
    # `start` does not know that the outcome is rare, so it forecasts only wider intervals until it is told.
    assert "times as wide" in " ".join(cli(*start).split())
    assert "likely to be withheld" in " ".join(cli(*start, "--event-rate", 0.012).split())


@pytest.mark.lengthy
@pytest.mark.parametrize(("options", "expected"), [((), "times as wide"), (("--event-rate", 0.01), "be withheld")])
def test_a_stated_event_rate_replaces_that_of_the_files(cli, options, expected):
    assert expected in " ".join(new(cli, table_with_event_rate(0.3), *DEFAULT_GLM, *options).split())


@pytest.mark.parametrize("options", [(), ("--input", "age", "--input", "language")])
def test_input_with_one_level_is_ignored_and_excludes_no_row(cli, options):
    """Six languages have ten rows each, too few to be listed in the settings. Only English remains as a level."""
    frame = table_with_event_rate(0.3)
    rare_languages = [f"rare{number}" for number in range(6)] * 10
    frame["language"] = rare_languages + ["english"] * (len(frame) - len(rare_languages))
    printed = " ".join(new(cli, frame, *DEFAULT_GLM, "--no-privacy", *options).split())
    assert "has only one listed level" in printed
    assert ("warning: 'language' is left out" in printed) == bool(options)
    assert "language" not in read_federation(Path("study/federation.toml")).table.columns
    checked = json.loads(cli("check", "study/clients/site0.toml", "--json"))
    site_row_count = (frame["site"] == 0).sum()
    assert checked["usable_rows"] == site_row_count


@pytest.mark.lengthy
def test_curves_alone_say_up_to_when_events_are_counted(cli):
    frame = pool(simulate_sites("survival"))
    new(cli, frame, *SURVIVAL, "--input", "", "--no-privacy")
    settings = Path("study/federation.toml")
    settings.write_text(re.sub(r"grid = \[[^]]*\]", "grid = [1, 2]", settings.read_text()))
    events = int(frame["y"][frame["years"] <= 2].sum())
    printed = " ".join(cli(*RUN).split())
    assert f"{events:,} had y = 1 by years = 2." in printed
    assert "At risk in interval" in printed
