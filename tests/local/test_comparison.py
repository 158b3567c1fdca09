"""The baselines of a run's final model, and the rows on which they are scored.

`sites.last_model(0)` returns the scores of the initial model, and `sites.constant()` those of a constant prediction.
Both are measured on the common test set of 400 rows, and on each site's held-out rows, of which there are under 50.
"""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from fedbucket.aggregator import rounds
from fedbucket.local.comparison import Comparison, to_summary_entries
from fedbucket.local.learner import LocalSites
from fedbucket.local.run import run_federation
from fedbucket.protocol.errors import TaskError
from fedbucket.reports.runs.folder import RunFolder, read_folder
from fedbucket.studies.create import new_federation
from tests.support.settings import federation_settings

FAST_BASELINES = '\n[baseline_train]\noptimizer = "adam"\nlearning_rate = 1.0\n'
ROSTER = ["hospital-a", "hospital-b", "hospital-c"]


def start_sites(folder: Path, task_code: str = "") -> LocalSites:
    """Return the sites of a new study that has only its initial model. `task_code` is appended to its task."""
    new_federation(folder / "clinic", epsilon=None, masked=False)
    for name, text in {"task.py": task_code, "local.toml": FAST_BASELINES}.items():
        path = folder / "clinic" / name
        path.write_text(path.read_text() + text)
    federation = read_folder(folder / "clinic" / "federation.toml")
    run = RunFolder(folder / "run")
    sites = LocalSites(federation, run)
    rounds.start(run.parent, federation.settings, sites.first_model())
    return sites


@pytest.fixture
def one_thread() -> Iterator[None]:
    """Use one thread, as a run's workers do. On a busy machine, several threads are many times slower."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.mark.usefixtures("one_thread")
def test_each_client_is_scored_on_its_held_out_rows(tmp_path: Path) -> None:
    sites = start_sites(tmp_path)
    alone = dict(sites.baseline(["hospital-b"], 60))  # the local-only model, trained for at most 60 s
    comparison = Comparison(
        constant=sites.constant(), federated=sites.last_model(0), pooled={}, alone={"hospital-b": alone}
    )
    summary = to_summary_entries(comparison, ROSTER)
    assert summary["test_examples"] == 400
    assert summary["constant"] == "majority class"
    assert list(summary["by_client"]) == ROSTER
    for site_scores in summary["by_client"].values():
        assert site_scores["own"]  # scored on the site's own rows, and not on the common test set
        assert 10 < site_scores["rows"] < 50
    scores = summary["by_client"]["hospital-b"]
    assert scores["metrics"]["alone"] == alone["hospital-b"].metrics
    assert scores["metrics"]["alone"]["accuracy"] > scores["metrics"]["constant"]["accuracy"]
    assert summary["gains"]["alone"]["accuracy"]["high"] < 0  # the untrained global model is significantly worse
    assert Comparison.from_bytes(comparison.to_bytes(), "kept") == comparison


def test_clients_without_held_out_rows_use_the_test_set(tmp_path: Path) -> None:
    no_validation_split = (
        "\nsplits = data\ndef data(source, split): return None if split == 'validation' else splits(source, split)\n"
    )
    sites = start_sites(tmp_path, no_validation_split)
    comparison = Comparison(constant=sites.constant(), federated=sites.last_model(0), pooled={}, alone={})
    scores = to_summary_entries(comparison, ROSTER)["by_client"]["hospital-b"]
    assert scores["own"] is False
    assert scores["rows"] == 400
    assert scores["gains"] == {}


@pytest.mark.slow
@pytest.mark.lengthy
def test_baselines_can_be_trained_later(tmp_path: Path) -> None:
    new_federation(tmp_path / "clinic", epsilon=None, masked=False)
    settings = tmp_path / "clinic" / "federation.toml"
    local = tmp_path / "clinic" / "local.toml"
    local.write_text(local.read_text() + FAST_BASELINES)
    for baselines in (False, True):
        _, summary = run_federation(settings, tmp_path / "run", baselines=baselines, changes={"rounds": 1})
        expected_sites = set(ROSTER) if baselines else set()
        assert set(summary["alone"]) == expected_sites


def test_rows_on_which_a_metric_fails_are_logged_and_skipped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    failing_metric = (
        "\ndef metrics(output, target):\n    assert len(target) > 100, 'too few'\n    return {'auc': 0.5}\n"
    )
    scores = start_sites(tmp_path, failing_metric).last_model(0)
    assert list(scores) == [""]  # the empty name stands for the common test set
    assert "not measured on the rows of hospital-c" in caplog.text
    assert "too few" in caplog.text


@pytest.mark.usefixtures("one_thread")
def test_dp_sgd_baseline_uses_the_expected_batch_size(tmp_path: Path) -> None:
    """The task's loss reports the batch size by raising an error."""
    new_federation(tmp_path / "clinic", epsilon=None, masked=False)
    with (tmp_path / "clinic/task.py").open("a") as task:
        task.write("\ndef loss(output, target):\n    raise ValueError(f'a batch of {len(target)} rows')\n")
    privacy = {"mechanism": "dp-sgd", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
    folder = read_folder(tmp_path / "clinic/federation.toml")
    settings = federation_settings(ROSTER, privacy=privacy | {"sampling_probability": 0.1})
    sites = LocalSites(
        replace(folder, settings=settings.model_copy(update={"name": "clinic"})), RunFolder(tmp_path / "run")
    )
    with pytest.raises(TaskError, match=f"a batch of {settings.declared(ROSTER[1]).examples // 10} rows"):
        sites.baseline([ROSTER[1]], 60)
