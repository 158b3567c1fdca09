"""The default table model is worth federating for, and the way to it is short."""

import json
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from benchmarks.tables import first_hour, holdout, joining, quality


@pytest.mark.lengthy
def test_the_default_private_model_of_a_real_table_is_close_to_pooled_logistic_regression(tmp_path: Path) -> None:
    found = quality.compare(quality.write_shipped_tables(tmp_path)[0], (4.0,), repeats=2)
    assert found["federated"]["4"]["auc"] > found["pooled_linear"] - 0.04 > 0.93


@pytest.mark.lengthy
def test_the_comparison_with_boosting_scores_every_model_at_every_site(tmp_path: Path) -> None:
    found = joining.compare(quality.write_shipped_tables(tmp_path)[1], 4.0, repeats=1)
    for model in ("alone", "federated", "personalized", "pooled"):
        assert len(found[model]["by_site"]) == 4
        assert 0.1 < found[model]["r2"] < 0.6


@pytest.mark.lengthy
def test_four_files_become_a_private_model_by_three_commands(tmp_path: Path) -> None:
    done = CliRunner().invoke(first_hour.main, ["--json", str(tmp_path / "out.json")])
    assert done.exit_code == 0, done.output
    found = json.loads((tmp_path / "out.json").read_text())
    assert len(found["commands"]) == 3
    assert found["edited_files"] == found["lines_of_code"] == 0
    assert found["epsilon"] == pytest.approx(4, abs=0.01), "for one example of one client, at δ = 1e-5"
    assert found["predictions"] > 50
    assert found["accuracy"] > 0.6


@pytest.mark.lengthy
def test_the_evaluation_of_a_table_with_few_patterns_covers_the_truth_at_ten_sites(tmp_path: Path) -> None:
    generator = np.random.default_rng(0)
    grades = generator.integers(4, size=5000)
    lines = [f"{'abcd'[grade]},{int(generator.random() < 0.1 + 0.2 * grade)}" for grade in grades]
    (table := tmp_path / "grades.csv").write_text("\n".join(["grade,died", *lines]))
    options = [str(table), "--sites", "10", "--epsilon", "4", "--runs", "20", "--json", str(tmp_path / "out.json")]
    done = CliRunner().invoke(holdout.main, options)
    assert done.exit_code == 0, done.output
    auc = json.loads((tmp_path / "out.json").read_text())["cases"][0]["figures"]["auc"]
    assert auc["given"] == 1
    assert auc["coverage"] >= 0.85
