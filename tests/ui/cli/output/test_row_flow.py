"""The counts of used and excluded rows in the terminal, JSON, exports and reports."""

import csv
import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner

from fedbucket.local.simulator import Simulator
from fedbucket.ui.cli import main
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy
NEW_FROM_FILES = ("new", "s", "--from", "north.csv", "south.csv", "young.csv", "--same-unit", "age")
ADULTS = ("--include", "age >= 18")
NEW = (*NEW_FROM_FILES, "--target", "ill", *ADULTS)


def site(rows, ages, seed):
    draw = np.random.default_rng(seed)
    frame = pd.DataFrame({"age": draw.integers(*ages, rows), "dose": draw.gamma(2, size=rows).round(2)})
    frame["arm"] = draw.choice(["drug", "placebo"], rows)
    frame["ill"] = draw.choice(["no", "yes"], rows)
    return frame


# Of the 590 rows, 90 are under 18 and 63 have no outcome, which leaves 437. Ten of those have no dose, so a regression
# uses 427.
SITES = {
    "north": site(rows=300, ages=(18, 90), seed=0),
    "south": site(rows=200, ages=(18, 90), seed=1),
    "young": site(rows=90, ages=(1, 18), seed=2),
}
SITES["north"].loc[:62, "ill"] = None  # `loc` includes the end of a slice
SITES["south"].loc[:9, "dose"] = None


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.statistics.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)
    for name, frame in SITES.items():
        frame.to_csv(f"{name}.csv", index=False)

    def run(*arguments, status=0):
        result = CliRunner().invoke(main, arguments)
        assert result.exit_code == status, f"{result.output}\n{result.exception!r}"
        return result.stdout

    return run


def read_csv(path):
    with Path(path).open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


def test_exact_regression_accounts_for_every_row(invoke, caplog):
    assert "young has no usable row" in invoke(*NEW, "--model", "glm", "--no-privacy")
    assert "no usable row" in invoke("check", "s/clients/young.toml")
    assert "rows with an input that is missing" in invoke("check", "s/clients/south.toml")
    printed = " ".join(invoke("run", "s/federation.toml", "--verbose").split())
    assert "young: This site has no usable row" in caplog.text
    assert "missing or not valid (ill) 63" in printed
    assert "are left out (73 rows)" in printed  # 63 without an outcome and 10 without a dose
    flow = json.loads(Path("runs/s/summary.json").read_text(encoding="utf-8"))["row_flow"]
    assert {status: count["value"] for status, count in flow["counts"].items() if count["value"]} == {
        "excluded": 90,
        "without_outcome": 63,
        "incomplete": 10,
        "used": 427,
    }
    assert flow["missing_sites"] == {}
    invoke("export", "runs/s", "--to", "csv", "--out", "tables")
    assert [row["count"] for row in read_csv("tables/row-flow.csv")] == ["90", "63", "10", "427"]
    assert "Inclusion criteria not met" in Path("runs/s/report.html").read_text(encoding="utf-8")


@pytest.mark.slow
def test_local_pytorch_run_counts_its_rows(invoke):
    invoke("new", "s", "--from", "north.csv", "south.csv", "--target", "ill", "--model", "logistic")
    printed = invoke("run", "s/federation.toml", "--rounds", "1", "--out", "runs/s", "--verbose")
    counts = json.loads(Path("runs/s/summary.json").read_text(encoding="utf-8"))["row_flow"]["counts"]
    assert counts["without_outcome"]["value"] == 63
    assert counts["used"]["value"] + counts["held_out"]["value"] == 437
    assert "The counts are not covered by ε" in printed


def test_a_study_without_any_usable_row_is_refused(invoke):
    invoke(*NEW_FROM_FILES, "--target", "ill", "--include", "age >= 200", status=1)
    assert not Path("s").exists()


def test_exact_baseline_table_matches_pandas(invoke):
    invoke(*NEW, "--model", "glm", "--no-privacy")
    assert "Mean (SD)" in invoke("statistics", "s/federation.toml", "--by", "arm")
    pooled = pd.concat(SITES.values()).query("age >= 18").dropna(subset="ill")
    doses = pooled[pooled.arm == "drug"].dose
    lines = [row for row in read_csv("runs/s/baseline.csv") if (row["column"], row["group"]) == ("dose", "arm: drug")]
    exact = [doses.mean(), doses.std(), *doses.quantile([0.25, 0.5, 0.75]), doses.isna().sum()]
    assert [float(row["value"]) for row in lines] == pytest.approx(exact)
    # Unlike a regression, a baseline table keeps the ten rows without a dose.
    assert [row["count"] for row in read_csv("runs/s/row-flow.csv")] == ["90", "63", "437"]


def test_private_statistics_count_used_and_excluded_rows(invoke):
    invoke(*NEW)
    counts = json.loads(invoke("statistics", "s/federation.toml", "--epsilon", "4", "--json"))["row_flow"]["counts"]
    for status, exact in {"used": 437, "excluded": 90, "without_outcome": 63}.items():
        assert counts[status]["value"] == pytest.approx(exact, abs=6 * counts[status]["error"])
        assert counts[status]["error"] < 8
    assert "Flow of rows" in Path("runs/s/statistics.html").read_text(encoding="utf-8")


def test_member_without_usable_rows_can_approve(tmp_path, monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *_: None)  # keep commands from replacing this process's signal handlers
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("basel", "genoa")
    # No row meets this criterion, because `days` is at most 30 in the members' tables.
    parties.parent("start federation.toml --purpose Audit --set table.include.days.at_least=1000")
    review = parties.run("basel", f"approve client.toml readmission --yes --fingerprint {parties.members.fingerprint}")
    assert "no usable row" in " ".join(review.split())
    assert "used and left out are shared, within ε" in parties.run("basel", "approve client.toml readmission --show")


@pytest.mark.parametrize("privacy", [(), ("--no-privacy",)])
def test_survival_fit_tolerates_an_empty_site(invoke, privacy):
    # The dose serves as the follow-up time, so the ten rows without a dose are incomplete.
    invoke(*NEW_FROM_FILES, *ADULTS, "--time", "dose", "--event", "ill=yes", *privacy)
    counts = json.loads(invoke("run", "s/federation.toml", "--json"))["row_flow"]["counts"]
    assert counts["incomplete"]["value"] == pytest.approx(10, abs=6 * counts["incomplete"]["error"])
