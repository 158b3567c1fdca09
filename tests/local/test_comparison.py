"""What a run's last model is measured against, and on which rows."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from fedbucket.aggregator import rounds
from fedbucket.local.comparison import Comparison, in_summary
from fedbucket.local.learner import LocalSites
from fedbucket.local.run import run_federation
from fedbucket.protocol.errors import TaskError
from fedbucket.reports.runs.folder import RunFolder, read_folder
from fedbucket.studies.create import new_federation
from tests.support.settings import federation_settings

QUICKLY = '\n[baseline_train]\noptimizer = "adam"\nlearning_rate = 1.0\n'
ROSTER = ["hospital-a", "hospital-b", "hospital-c"]


def worker(folder: Path, more: str = "") -> LocalSites:
    """Return a worker for a new federation that has only its first model; `more` is added to its task."""
    new_federation(folder / "clinic")
    for name, text in {"task.py": more, "local.toml": QUICKLY}.items():
        path = folder / "clinic" / name
        path.write_text(path.read_text() + text)
    federation = read_folder(folder / "clinic" / "federation.toml")
    run = RunFolder(folder / "run")
    found = LocalSites(federation, run)
    rounds.start(run.parent, federation.settings, found.first_model())
    return found


@pytest.fixture
def one_thread() -> Iterator[None]:
    """As a run's workers train: on a busy machine, threads that wait for each other are many times slower."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


@pytest.mark.usefixtures("one_thread")
def test_each_client_is_measured_on_rows_that_it_holds_back(tmp_path: Path) -> None:
    tried = worker(tmp_path)
    alone = dict(tried.baseline(["hospital-b"], 60))
    compared = Comparison(
        constant=tried.constant(), federated=tried.last_model(0), pooled={}, alone={"hospital-b": alone}
    )
    summary = in_summary(compared, ROSTER)
    assert summary["test_examples"] == 400
    assert summary["constant"] == "majority class"
    assert list(summary["by_client"]) == ROSTER
    assert all(found["own"] and 10 < found["rows"] < 50 for found in summary["by_client"].values())
    found = summary["by_client"]["hospital-b"]
    assert found["metrics"]["alone"] == alone["hospital-b"].metrics
    assert found["metrics"]["alone"]["accuracy"] > found["metrics"]["constant"]["accuracy"]
    assert summary["gains"]["alone"]["accuracy"]["high"] < 0  # of an untrained model over a trained one
    assert Comparison.from_bytes(compared.to_bytes(), "kept") == compared


def test_clients_that_hold_nothing_back_are_measured_on_the_test_set(tmp_path: Path) -> None:
    whole = (
        "\nsplits = data\ndef data(source, split): return None if split == 'validation' else splits(source, split)\n"
    )
    tried = worker(tmp_path, whole)
    compared = Comparison(constant=tried.constant(), federated=tried.last_model(0), pooled={}, alone={})
    found = in_summary(compared, ROSTER)["by_client"]["hospital-b"]
    assert (found["own"], found["rows"], found["gains"]) == (False, 400, {})


@pytest.mark.lengthy
def test_models_to_compare_with_can_be_trained_later(tmp_path: Path) -> None:
    new_federation(tmp_path / "clinic")
    settings = tmp_path / "clinic" / "federation.toml"
    (local := tmp_path / "clinic" / "local.toml").write_text(local.read_text() + QUICKLY)
    for baselines in (False, True):
        _, summary = run_federation(settings, tmp_path / "run", baselines=baselines, changes={"rounds": 1})
        assert set(summary["alone"]) == (set(ROSTER) if baselines else set())


def test_rows_that_a_metric_does_not_take_are_told_and_left_out(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    few = "\ndef metrics(output, target):\n    assert len(target) > 100, 'too few'\n    return {'auc': 0.5}\n"
    assert list(worker(tmp_path, few).last_model(0)) == [""]
    assert "not measured on the rows of hospital-c" in caplog.text
    assert "too few" in caplog.text


@pytest.mark.usefixtures("one_thread")
def test_under_dp_sgd_a_baseline_takes_the_expected_sample_as_its_batch(tmp_path: Path) -> None:
    new_federation(tmp_path / "clinic")
    with (tmp_path / "clinic/task.py").open("a") as task:
        task.write("\ndef loss(output, target):\n    raise ValueError(f'a batch of {len(target)} rows')\n")
    privacy = {"mechanism": "dp-sgd", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
    folder = read_folder(tmp_path / "clinic/federation.toml")
    settings = federation_settings(ROSTER, privacy=privacy | {"sampling_probability": 0.1})
    tried = LocalSites(
        replace(folder, settings=settings.model_copy(update={"name": "clinic"})), RunFolder(tmp_path / "run")
    )
    with pytest.raises(TaskError, match=f"a batch of {settings.declared(ROSTER[1]).examples // 10} rows"):
        tried.baseline([ROSTER[1]], 60)
