"""The inclusion criteria of `new --include` select the rows of a fitted model and of a baseline table."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from fedbucket.local.simulator import Simulator
from fedbucket.protocol.settings import read_federation
from fedbucket.ui.cli import main
from tests.support.data.tables import PATIENTS, patients, table_of, write_csv
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy
ROWS = patients(1200, np.random.default_rng(0))
IS_OLD_ENOUGH = ROWS.values["age"] >= 40
IS_IN_WARD_B_OR_C = ROWS.values["ward"] > 0  # ward 0 is "a"
INCLUDED = int(np.sum(IS_OLD_ENOUGH & IS_IN_WARD_B_OR_C))
NEW = ("new", "s", "--from", "a.csv", "--model", "glm", "--include", "age >= 40", "--include", "ward in b, c")


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.statistics.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)
    write_csv(tmp_path / "a.csv", table_of(PATIENTS), ROWS)

    def run(*arguments):
        result = CliRunner().invoke(main, arguments)
        assert result.exit_code == 0, f"{result.output}\n{result.exception!r}"
        return result.stdout

    return run


def test_regression_uses_only_included_rows_and_levels(invoke):
    invoke(*NEW, "--no-privacy")
    declared_examples = read_federation(Path("s/federation.toml")).client[0].examples
    assert INCLUDED <= declared_examples < INCLUDED + 10  # the count is rounded up
    assert json.loads(invoke("check", "s/clients/a.toml", "--json"))["rows_in_exact_sums"] == INCLUDED
    printed = invoke("run", "s/federation.toml")
    assert "ward, c vs b" in printed  # the first included level is the reference
    assert "where age ≥ 40" in Path("runs/s/report.html").read_text(encoding="utf-8")


def test_baseline_table_counts_included_rows_by_group(invoke):
    invoke(*NEW)
    invoke("statistics", "s/federation.toml", "--by", "ward", "--epsilon", "3")
    with Path("runs/s/baseline.csv").open(encoding="utf-8") as file:
        # The lines that name no column hold the groups' row counts.
        sizes = {row["group"]: row for row in csv.DictReader(file) if not row["column"]}
    assert list(sizes) == ["all", "ward: b", "ward: c"]
    noisy_count = float(sizes["all"]["value"])
    noise = float(sizes["all"]["noise"])
    assert noisy_count == pytest.approx(INCLUDED, abs=6 * noise)


def test_derived_study_can_change_the_criteria(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("signal.signal", lambda *_: None)  # keep commands from replacing this process's signal handlers
    caplog.set_level("WARNING", "fedbucket")
    parties = Parties(tmp_path)
    clients = ("basel", "genoa")
    parties.invite()
    parties.admit(*clients)
    parties.parent("start federation.toml --purpose Audit --set table.include.days.at_least=3")
    changes = """--set table.include.days.at_least=10 --set 'privacy={mechanism="none"}' --allow-weaker"""
    proposed = parties.parent(f"start --from readmission --name next --statistics --by readmitted {changes}")
    assert "can disclose individuals" in proposed
    for client in clients:
        review = parties.run(client, f"approve client.toml next --yes --fingerprint {parties.members.fingerprint}")
        assert "Only rows where days ≥ 10" in review
        assert "can disclose individuals" in review
    assert "of 150 rows meet the inclusion criteria" in parties.run("genoa", "approve client.toml next --show")
    for _ in range(5):  # enough turns for the clients to answer every round
        parties.run("parent", f"parent run {parties.url} --once")
        for client in clients:
            parties.run(client, "client run client.toml --once")
    parties.run("parent", f"parent run {parties.url} --once")
    baseline = json.loads(parties.parent("statistics --study cardio.next --json"))["baseline"]
    mean_days = next(line for line in baseline["lines"] if line["statistic"] == "mean")
    _overall, not_readmitted, readmitted = mean_days["cells"]
    # The study includes stays of at least 10 days, and exactly those over 12 days are readmitted.
    assert 10 <= not_readmitted["value"] <= 12 < readmitted["value"]
    assert (tmp_path / "parent/runs/cardio.next/baseline.csv").exists()
