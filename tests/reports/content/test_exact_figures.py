"""The outputs of a private run name the figures that its ε does not cover."""

import json
import shutil

import pytest

from fedbucket.reports.content.exact_figures import is_exact_metric, list_exact_fields, mark_exact_fields
from fedbucket.reports.content.run_summary import RunSummary
from tests.support.federations.connected import run_successfully
from tests.support.studies.member_folders import read_json
from tests.support.studies.parties import write_table


@pytest.mark.slow
@pytest.mark.lengthy
def test_outputs_of_a_local_run_are_marked(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    for site in "abc":
        write_table(tmp_path / f"{site}.csv", seed=site, rows=500)
    run_successfully("new", "risk", "--from", "a.csv", "b.csv", "c.csv", "--target", "readmitted", "--rounds", 2)
    marked = read_json("run", "risk/federation.toml")["privacy"]["exact_figures"]
    assert "keygen" not in caplog.text  # a local run is a trial
    assert "by_client" in marked
    assert "exact_rows" in marked
    assert "evaluation" not in marked
    assert "summary.by_client" in read_json("report", "runs/risk")["exact_figures"]
    shutil.copytree("runs/risk", "runs/copy")
    compared, _ = read_json("compare", "runs/risk", "runs/copy")["runs"].values()
    assert "not covered by ε" in compared["exact_figures"]
    assert "held-back/auc" in run_successfully("export", "runs/risk", "--to", "json", "--out", "out")
    identity = json.loads((tmp_path / "out/run.json").read_text())["identity"]
    assert "held-back/auc" in identity["fedbucket.exact_figures"]
    run_successfully("export", "runs/risk", "--to", "csv", "--out", "out")
    assert "held-back/auc" in (tmp_path / "out/exact-figures.txt").read_text()


@pytest.mark.parametrize(("error", "expected"), [(0.0, ["row_flow"]), (4.3, [])])
def test_only_counts_without_noise_are_listed(error, expected):
    summary = RunSummary(row_flow={"counts": {"used": {"value": 90, "error": error}}}, metrics={"federated": None})
    assert list_exact_fields(summary) == expected


def test_noised_metrics_are_not_exact():
    assert is_exact_metric(RunSummary(metrics_shared="open"), "shared/accuracy")
    assert not is_exact_metric(RunSummary(metrics_shared="noised"), "shared/accuracy")


def test_run_without_privacy_gets_no_mark():
    summary = RunSummary(exact_rows=90, privacy={"mechanism": "none"})
    mark_exact_fields(summary)
    assert summary.privacy.to_dict() == {"mechanism": "none"}


@pytest.mark.slow
@pytest.mark.lengthy
def test_answer_of_a_task_is_marked(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_successfully("new", "task", "--epsilon", 4)
    assert "Accuracy (exact, not covered by ε)" in run_successfully("run", "task/federation.toml", "--set", "rounds=2")
