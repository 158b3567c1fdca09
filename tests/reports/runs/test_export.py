"""`fedbucket export`: what it writes is read back by each tool's own reader, and is what the run recorded."""

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedbucket.protocol.stores.file import FileStore
from tests.support.federations.federation import Federation
from tests.support.reports.recorded_runs import CLIENTS, said, write_run
from tests.support.settings import PRIVATE
from tests.support.stores.buckets import contents

EPSILON = "epsilon/one-example-add-or-remove/delta-1e-06/client-01"


@pytest.fixture(autouse=True)
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a private run, in the current folder's runs/."""
    monkeypatch.chdir(tmp_path)
    return write_run("clinic", spent=3.25, privacy=PRIVATE)


def recorded(run: Path) -> dict[str, list[float]]:
    """Return by name what rounds.jsonl says, one number a round."""
    lines = [json.loads(line) for line in (run / "rounds.jsonl").read_text().splitlines()]
    norms = {f"update_norm/{client}": [line["norms"][client] for line in lines] for client in CLIENTS}
    return norms | {"test/accuracy": [line["metrics"]["accuracy"] for line in lines]}


def test_the_tables_hold_every_number_and_each_epsilon_with_its_unit_and_delta(run: Path) -> None:
    said("export", "clinic", "--to", "csv")
    found: dict[str, list[float]] = {}
    for row in table(run / "csv/metrics.csv"):
        if row["client"]:
            name = f"{row['metric']}/{row['client']}"
        else:
            name = row["metric"]
        found.setdefault(name, []).append(float(row["value"]))
    assert recorded(run).items() <= found.items()
    assert found["shared/accuracy/client-02"] == [0.7]
    (account,) = table(run / "csv/privacy.csv")
    assert account["epsilon_spent"] == "3.25"
    assert account["unit"] == "example"
    assert account["delta"] == "1e-06"
    assert {"name": "train.learning_rate", "value": "0.1"} in table(run / "csv/parameters.csv")
    assert (run / "csv/model.safetensors").read_bytes() == b"weights"


def table(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def test_json_holds_the_same(run: Path) -> None:
    said("export", "clinic", "--to", "json", "--out", "there")
    found = json.loads(Path("there/run.json").read_text())
    accuracies = [each["value"] for each in found["metrics"] if each["metric"] == "test/accuracy"]
    assert accuracies == recorded(run)["test/accuracy"]
    assert found["parameters"]["privacy.epsilon"] == 8.0
    assert found["privacy"][0]["adjacency"] == "add-or-remove"


def test_what_the_last_model_reaches_on_a_clients_own_rows_is_exported(run: Path) -> None:
    summary = json.loads((run / "summary.json").read_text())
    summary["by_client"]["client-02"] |= {"own": True, "metrics": {"federated": {"accuracy": 0.75}}}
    (run / "summary.json").write_text(json.dumps(summary))
    said("export", "clinic", "--to", "csv")
    found = [row for row in table(run / "csv/metrics.csv") if row["metric"].startswith("held-back/")]
    assert found == [{"round": "5", "metric": "held-back/accuracy", "client": "client-02", "value": "0.75"}]


def test_tensorboards_reader_reads_what_the_run_recorded_and_a_second_export_adds_nothing(run: Path) -> None:
    pytest.importorskip("tensorboard", reason="tensorboard is not installed")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    said("export", "clinic", "--to", "tensorboard")
    before = (run / "tensorboard/events.out.tfevents.0.fedbucket").read_bytes()
    said("export", "clinic", "--to", "tensorboard")
    assert (run / "tensorboard/events.out.tfevents.0.fedbucket").read_bytes() == before
    events = EventAccumulator(str(run / "tensorboard"))
    events.Reload()
    for name, values in recorded(run).items():
        assert [each.value for each in events.Scalars(name)] == [float(np.float32(value)) for value in values]
        assert [each.step for each in events.Scalars(name)] == list(range(len(values)))
    assert [each.value for each in events.Scalars(EPSILON)] == [3.25]
    assert b"train.learning_rate" in events.SummaryMetadata("_hparams_/session_start_info").plugin_data.content


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of SQLAlchemy, to MLflow
def test_without_a_server_mlflow_keeps_what_the_run_recorded_in_a_file(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("mlflow", reason="mlflow is not installed")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    from mlflow import MlflowClient

    said("export", "clinic", "--to", "mlflow")
    client: Any = MlflowClient("sqlite:///mlflow.db")
    (found,) = client.search_runs([client.get_experiment_by_name("digits").experiment_id])
    for name, values in recorded(run).items():
        history = sorted(client.get_metric_history(found.info.run_id, name), key=lambda each: each.step)
        assert [each.value for each in history] == values
    assert found.data.metrics[EPSILON] == 3.25
    assert found.data.params["train.learning_rate"] == "0.1"
    assert found.data.tags["fedbucket.settings_sha256"] == "5e" * 32
    assert [each.path for each in client.list_artifacts(found.info.run_id)] == ["model.safetensors"]
    assert found.info.status == "FINISHED"


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:The filesystem .* backend:FutureWarning")  # of MLflow 3.7
def test_in_mlflow_a_run_that_goes_on_gets_what_is_new_and_no_number_twice(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("mlflow", reason="mlflow is not installed")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    from mlflow import MlflowClient

    whole = (run / "rounds.jsonl").read_text()
    where = Path("tracked").resolve().as_uri()
    summary = json.loads((run / "summary.json").read_text())
    for rounds, finished in ((2, None), (5, summary["finished"]), (5, summary["finished"])):
        (run / "rounds.jsonl").write_text("".join(whole.splitlines(keepends=True)[:rounds]))
        (run / "summary.json").write_text(json.dumps(summary | {"finished": finished}))
        said("export", "clinic", "--to", "mlflow", "--out", where)
    client: Any = MlflowClient(where)
    (found,) = client.search_runs([client.get_experiment_by_name("digits").experiment_id])
    steps = [each.step for each in client.get_metric_history(found.info.run_id, "test/accuracy")]
    assert sorted(steps) == [0, 1, 2, 3, 4]
    assert found.info.status == "FINISHED"


@pytest.mark.parametrize("rounds", [0, 2])
def test_the_export_of_an_unfinished_run_says_so_once(run, rounds):
    assert "Not finished" not in said("export", "clinic", "--to", "csv")
    summary = json.loads((run / "summary.json").read_text())
    lines = (run / "rounds.jsonl").read_text().splitlines(True)
    (run / "summary.json").write_text(json.dumps({"name": "digits", "settings": summary["settings"]}))
    (run / "rounds.jsonl").write_text("".join(lines[:rounds]))
    assert said("export", "clinic", "--to", "csv").count("warning: Not finished") == 1


def test_a_server_that_does_not_answer_is_named_in_a_sentence() -> None:
    pytest.importorskip("mlflow", reason="mlflow is not installed")
    told = said("export", "clinic", "--to", "mlflow", "--out", "http://127.0.0.1:9", status=1)
    assert told.startswith("Error: MLflow at http://127.0.0.1:9: ")
    assert told.count("\n") == 1


def test_a_tool_that_is_not_installed_is_named_with_what_brings_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedbucket.extras.find_spec", lambda library: None)
    assert "pip install 'fedbucket[tensorboard]'" in said("export", "clinic", "--to", "tensorboard", status=1)


def test_a_bucket_is_exported_as_far_as_it_tells(tmp_path: Path) -> None:
    bucket = FileStore(tmp_path / "bucket")
    for key, data in contents(Federation().run().parent_bucket).items():
        bucket.create(key, data)
    assert "--out FOLDER" in said("export", bucket.url, "--to", "json", status=2)
    said("export", bucket.url, "--to", "json", "--out", "there")
    assert {each["round"] for each in json.loads(Path("there/run.json").read_text())["metrics"]} == {0, 1, 2}
    newest = bucket.read("orchard/public/models/000003.safetensors")
    assert Path("there/model.safetensors").read_bytes() == newest
