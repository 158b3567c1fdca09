"""An additive model's results in the report page, in summary.json and in the terminal.

`trained()` (see conftest.py) returns the folder of a finished run, whose inputs are age, dose, ward and seen.
"""

import json
import re
from dataclasses import replace
from html import unescape

import numpy as np
import pandas as pd
import pytest

import fedbucket
from fedbucket.learners.results.comparison import metric_order
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.rounding import format_ratio
from fedbucket.reports.render.page import render
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.table_models.additive.effects import list_effects
from fedbucket.table_models.additive.nodes import KNOTS
from fedbucket.ui.cli.output.results import results_in_words
from tests.support.learners.table_studies import cli, write_study
from tests.support.reports.report_runs import Page
from tests.support.ui.chromium import PHONE, browser, open_all, show  # noqa: F401 - fixtures


def summary_of(run):
    return json.loads((run / "summary.json").read_text())


def charts(page):
    """Return the titles of a page's charts: each accessible label, up to its first full stop or parenthesis."""
    return [unescape(label) for label in re.findall(r'role="img" aria-label="([^.(]*?) ?[.(]', page)]


def test_classification_metrics_order():
    leading = ["auc", "log_loss", "calibration_error", "accuracy", "f1"]
    assert metric_order(sorted(leading)) == leading


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:.*outside the learned range")
def test_effects_are_log_odds_over_original_units(trained):
    effects = summary_of(trained())["effects"]
    importances = [effect["importance"] for effect in effects]
    assert importances == sorted(importances, reverse=True)
    assert effects[0]["column"] == "age"
    ages = effects[0]["at"]
    size = len(ages)
    frame = {"age": ages, "dose": [1] * size, "ward": ["north"] * size, "seen": ["01.01.2015"] * size}
    risk = fedbucket.open(trained()).model().predict_proba(frame)
    log_odds = np.log(risk[:, 1] / risk[:, 0])
    np.testing.assert_allclose(np.diff(log_odds), np.diff(np.ravel(effects[0]["values"])), atol=1e-4)


@pytest.mark.lengthy
def test_curve_omits_a_tail_caused_by_noise(trained):
    model = fedbucket.open(trained()).model().predictor
    knots = model.knots.copy()
    mass = model.mass.copy()
    # The first KNOTS entries belong to `age`. Imitate noise that has misplaced its last two knots.
    knots[:KNOTS] = [*np.linspace(20, 90, KNOTS - 2), 400, 700]
    mass[:KNOTS] = 20  # the estimated number of rows at each knot
    wide_ranges = model.ranges * [0, 9]  # from 0 to nine times the upper end, so that the range does not hide the tail
    noisy_model = replace(model, knots=knots, mass=mass, ranges=wide_ranges)
    (age,) = [effect for effect in list_effects(noisy_model) if effect.column == "age"]
    assert age.at[0] < 25
    assert 90 <= age.at[-1] < 150


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_only_a_count_is_drawn_at_whole_numbers(tmp_path, generator):
    rows = 6000
    columns = {
        "children": generator.binomial(5, 0.4, rows),
        "dose": generator.uniform(0, 4, rows),
        "stars": generator.integers(2, 11, rows) / 2,
        "cost": generator.exponential(1, rows) * (generator.random(rows) < 0.2),
        "share": generator.normal(0.5, 1, rows).clip(0, 1),
        "ratio": generator.normal(1, 0.07, rows) * (generator.random(rows) < 0.4),
    }
    died = generator.binomial(1, 0.1 + 0.1 * columns["children"])
    pd.DataFrame(columns | {"died": died, "site": np.arange(rows) % 3}).to_csv(tmp_path / "rows.csv", index=False)
    cli("new", tmp_path / "study", "--from", tmp_path / "rows.csv", "--site-column", "site", "--target", "died")
    run = fedbucket.run(tmp_path / "study", out=tmp_path / "run", simulate=True, baselines=False, quiet=True)
    points = {effect["column"]: effect["at"] for effect in run.summary["effects"]}
    assert list(points["children"][:5]) == [0, 1, 2, 3, 4]
    assert [name for name in columns if not np.mod(points[name], 1).any()] == ["children"]
    assert points["cost"][0] == 0
    assert points["cost"][1] > 1e-9  # no spike from the knots that crowd at 0


@pytest.mark.lengthy
def test_the_schedule_counts_rounds_from_one(trained):
    first_round = re.search(r"Planned rounds by purpose: [^(]*\((\d+)", (trained() / "report.html").read_text())
    assert first_round[1] == "1"


@pytest.mark.lengthy
def test_a_bucket_shows_the_same_model_as_its_run(trained, tmp_path):
    bucket = (trained() / "buckets/parent").as_uri()
    summary = summary_of(trained())
    reported = cli("report", bucket, "--out", tmp_path / "page.html")
    expected = ["ROC curve", "Calibration", *(f"Effect of {effect['column']}" for effect in summary["effects"])]
    auc_with_interval = format_ratio(Estimate(**summary["evaluation"]["metrics"]["auc"]))
    auc = auc_with_interval.split()[0]
    for page in (tmp_path / "page.html", trained() / "report.html"):
        assert charts(page.read_text())[:6] == expected  # two charts of performance, and the four inputs' effects
        assert f"an AUC of {auc} (" in Page(page.read_text()).text
    assert json.loads(cli("status", bucket, "--json").stdout)["evaluation"] == summary["evaluation"]
    for printed in (reported.stderr, cli("status", bucket).stdout, results_in_words(RunFolder(trained()), summary)):
        assert f"an AUC of {auc} (" in printed


@pytest.mark.lengthy
def test_warnings_are_shown_and_names_stay_text(trained):
    summary_json = json.dumps(summary_of(trained()))
    with_tags_as_names = summary_json.replace("ward", "<script>").replace("north", "<img>")
    summary = json.loads(with_tags_as_names)
    summary["model_warnings"] = ["Not converged."]
    page = render(summary, [])
    assert "Not converged." in page
    assert "warning: Not converged." in results_in_words(RunFolder(trained()), summary)
    assert "Effect of <script>" in charts(page)
    assert not re.search("<script>|<img>", page)


@pytest.mark.lengthy
def test_too_few_rows_leave_only_local_plots(tmp_path):
    run = fedbucket.run(
        write_study(tmp_path / "study", "additive", "binary", count=40), out=tmp_path / "run", baselines=False
    )
    bucket = (tmp_path / "run/buckets/parent").as_uri()
    status = cli("status", bucket).stdout
    assert "too few held-out rows" in status
    assert "AUC" not in status
    cli("report", bucket, "--out", tmp_path / "page.html")
    assert "ROC curve" not in charts((tmp_path / "page.html").read_text())
    # A local run can read the held-out rows, so it computes the curve from them without noise.
    assert "ROC curve" in charts((tmp_path / "run/report.html").read_text())
    assert run.summary["exact_curves"]["roc"][-1] == [1, 1]


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("target", ["binary", "multiclass", "regression"])
def test_the_page_fits_a_phone_and_is_accessible(trained, show, target):  # noqa: F811
    from axe_playwright_python.sync_playwright import Axe

    page = show((trained("additive", target) / "report.html").as_uri(), PHONE)
    open_all(page)
    assert page.locator("#effects .plot").count() == 4
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE
    audit = Axe().run(page)
    assert not audit.response["violations"], audit.generate_report()
