"""A local run compares a table model with gradient boosting, and marks the figures that have no privacy noise.

"alone" is the study's model trained on one site's rows, and "alone_boosting" is boosting on those rows. "best_alone" is
the better of the two. "pooled_boosting" is trained on the rows of all sites.
"""

import io
import json

import docx
import numpy as np
import pytest

import fedbucket
from fedbucket.reports.content.reader import read_result
from fedbucket.reports.render.word import write_document
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.journal import read_rounds
from fedbucket.ui.cli.output.results import results_in_words
from fedbucket.wording import metric
from tests.support.learners.table_studies import cli

pytestmark = pytest.mark.lengthy


def run_crossed(folder, sizes, *options):
    """Run a study whose target depends on x₁·x₂, which trees can learn and an additive model cannot.

    `sizes` has the number of rows of each site. Returns the run's folder and the content of its summary.json.
    """
    random = np.random.default_rng(0)
    site_names = ["a", "b", "c"][: len(sizes)]
    files = [folder / f"{name}.csv" for name in ("test", *site_names)]
    for file, size in zip(files, (50, *sizes), strict=True):
        x = random.uniform(-1, 1, (size, 2))
        y = 500 + 100 * x.prod(axis=1)
        np.savetxt(file, np.column_stack([x, y]), fmt="%.3f", delimiter=",", header="u,v,y", comments="")
    cli("new", folder / "study", *options, "--from", *files[1:])
    # A PyTorch baseline trains until its loss stops falling, so a tiny learning rate keeps the run short.
    (folder / "study/local.toml").write_text('test = "../test.csv"\nbaseline_train = { learning_rate = 1e-6 }')
    cli("run", folder / "study/federation.toml", "--out", folder / "run", "--simulate", "--rounds", 2)
    return RunFolder(folder / "run"), json.loads((folder / "run/summary.json").read_text())


@pytest.fixture(scope="module")
def crossed(tmp_path_factory):
    return run_crossed(tmp_path_factory.mktemp("crossed"), (401, 302))


def test_gains_over_local_model_and_boosting_are_separate(crossed):
    run, summary = crossed
    for row in summary["by_client"].values():
        r2 = {model: metrics["r2"] for model, metrics in row["metrics"].items()}
        assert row["best_alone_model"] == "boosting"
        assert r2["best_alone"] > 0.8
        assert r2["pooled_boosting"] > 0.8
        assert r2["alone"] < 0.3
        assert row["gains"]["r2"]["gain"] == pytest.approx(r2["federated"] - r2["alone"])
        assert row["gains_over_best_alone"]["r2"]["gain"] == pytest.approx(r2["federated"] - r2["alone_boosting"])
    assert summary["metrics"]["pooled_boosting"]["r2"] > 0.8
    tables = {table.name: table for table in read_result(summary, read_rounds(run.rounds)).list_tables()}
    for row in tables["gain-by-site"].rows:
        plotted_gain = row.mark[0]
        assert plotted_gain == summary["by_client"][row.label]["gains_over_best_alone"]["r2"]["gain"]
    assert "Pooled boosting" in run.report.read_text()


def test_exact_figures_are_printed_but_not_exported(crossed):
    """A local run shows figures without noise. The Word document and the model file have only the private figures."""
    run, stored_summary = crossed
    summary = stored_summary | {"evaluation": {"withheld": "too few rows"}}
    result = read_result(summary, read_rounds(run.rounds))
    sites = summary["by_client"].values()
    r2_scores = [site["metrics"]["federated"]["r2"] for site in sites]
    row_counts = [site["rows"] for site in sites]
    mean = np.average(r2_scores, weights=row_counts)
    assert metric("r2", mean) in str(result.answer)
    assert "not covered by ε" in str(result.answer)
    printed = results_in_words(run, summary)
    assert "703 rows (exact, not covered by ε)" in printed  # 401 + 302
    assert "not known" not in printed
    assert "quality is not known" in docx.Document(io.BytesIO(write_document(result, "t"))).paragraphs[1].text
    assert fedbucket.load(run.model).results["evaluation"] == stored_summary["evaluation"]


@pytest.mark.slow
def test_pytorch_table_model_gets_boosting_baselines(tmp_path):
    _, summary = run_crossed(tmp_path, (400, 9), "--model", "linear")
    large, small = summary["by_client"].values()
    assert large["metrics"]["best_alone"]["r2"] > 0.8
    assert large["gains_over_best_alone"]["r2"]["high"] < 0
    assert summary["metrics"]["alone_boosting"]["a"]["r2"] > 0.8
    assert small["metrics"]["best_alone"] == small["metrics"]["alone"]  # 9 rows are too few for boosting


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("options", "is_marked"), [((), True), (("--no-privacy",), False)])
def test_seeds_of_a_private_study_mark_their_exact_metrics(tmp_path, monkeypatch, options, is_marked):
    monkeypatch.chdir(tmp_path)
    rows = np.random.default_rng(0).uniform(-1, 1, (600, 2))
    np.savetxt("rows.csv", rows, fmt="%.3f", delimiter=",", header="x,y", comments="")
    cli("new", "study", *options, "--sites", 2, "--from", "rows.csv")
    printed = cli("run", "study/federation.toml", "--simulate", "--rounds", 2, "--seeds", 2).stdout
    has_mark = "are exact figures, not covered by ε" in printed
    assert has_mark == is_marked
