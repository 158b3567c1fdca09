"""From `new --include` to a fitted model and a baseline table."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from fedbucket.commands import main
from fedbucket.exchange.settings import read_federation
from fedbucket.local.simulator import Simulator
from tests.support.tables import PATIENTS, patients, table_of, write_csv

pytestmark = pytest.mark.lengthy
ROWS = patients(1200, np.random.default_rng(0))
INCLUDED = int(((ROWS.values["age"] >= 40) & (ROWS.values["ward"] > 0)).sum())
NEW = ("new", "s", "--from", "a.csv", "--model", "glm", "--include", "age >= 40", "--include", "ward in b, c")


@pytest.fixture
def invoke(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.statistics.Pool", Simulator)
    monkeypatch.setattr("fedbucket.local.progress.log_beside_the_line", lambda: None)
    write_csv(tmp_path / "a.csv", table_of(PATIENTS), ROWS)

    def run(*arguments):
        result = CliRunner().invoke(main, arguments)
        assert result.exit_code == 0, f"{result.output}\n{result.exception!r}"
        return result.stdout

    return run


def test_a_regression_declares_and_fits_only_the_included_rows_and_levels(invoke):
    invoke(*NEW, "--no-privacy")
    assert 0 <= read_federation(Path("s/federation.toml")).client[0].examples - INCLUDED < 10
    assert json.loads(invoke("check", "s/clients/a.toml", "--json"))["rows_in_exact_sums"] == INCLUDED
    printed = invoke("run", "s/federation.toml")
    assert "ward: c" in printed
    assert "levels: ward: b" in printed  # the first included level is the reference
    assert "<dt>Included</dt><dd>age ≥ 40" in Path("runs/s/report.html").read_text(encoding="utf-8")


def test_the_baseline_table_of_a_regression_counts_all_included_rows_by_group(invoke):
    invoke(*NEW)
    invoke("statistics", "s/federation.toml", "--by", "ward", "--epsilon", "3")
    with Path("runs/s/baseline.csv").open(encoding="utf-8") as file:
        sizes = {row["group"]: row for row in csv.DictReader(file) if not row["column"]}
    assert list(sizes) == ["all", "ward: b", "ward: c"]
    assert float(sizes["all"]["value"]) == pytest.approx(INCLUDED, abs=6 * float(sizes["all"]["noise"]))
