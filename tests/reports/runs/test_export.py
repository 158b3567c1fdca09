"""`fedbucket export`: each tool's reader gets back the values that the run recorded."""

import csv
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedbucket.protocol.stores.file import FileStore
from tests.support.federations.federation import Federation
from tests.support.reports.recorded_runs import CLIENTS, command_output, write_run
from tests.support.settings import PRIVATE
from tests.support.stores.buckets import contents

SPENT_EPSILON_METRIC = "epsilon/one-example-add-or-remove/delta-1e-06/client-01"


@pytest.fixture(autouse=True)
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a private run, at runs/clinic. Its study is named "digits".

    `write_run` makes up its contents: five rounds at ε = 8, one accuracy of 0.7 that client-02 shared, and the spending
    of client-01 at δ = 1e-6. The model file holds only the bytes b"weights".
    """
    monkeypatch.chdir(tmp_path)
    return write_run("clinic", spent=3.25, privacy=PRIVATE)


def recorded_series(run: Path) -> dict[str, list[float]]:
    """Return the series in rounds.jsonl by name, with one number per round."""
    round_log = (run / "rounds.jsonl").read_text()
    lines = [json.loads(line) for line in round_log.splitlines()]
    norms = {f"update_norm/{client}": [line["norms"][client] for line in lines] for client in CLIENTS}
    return norms | {"test/accuracy": [line["metrics"]["accuracy"] for line in lines]}


def read_csv(path: Path) -> list[dict[str, str]]:
    with path.open(newline="") as file:
        return list(csv.DictReader(file))


def test_csv_has_metrics_privacy_parameters_and_model(run: Path) -> None:
    command_output("export", "clinic", "--to", "csv")
    exported: dict[str, list[float]] = {}
    for row in read_csv(run / "csv/metrics.csv"):
        if row["client"]:
            name = f"{row['metric']}/{row['client']}"
        else:
            name = row["metric"]
        exported.setdefault(name, []).append(float(row["value"]))
    for name, values in recorded_series(run).items():
        assert exported[name] == values
    assert exported["shared/accuracy/client-02"] == [0.7]
    (spending,) = read_csv(run / "csv/privacy.csv")
    assert spending["epsilon_spent"] == "3.25"
    assert spending["unit"] == "example"
    assert spending["delta"] == "1e-06"
    assert {"name": "train.learning_rate", "value": "0.1"} in read_csv(run / "csv/parameters.csv")
    assert (run / "csv/model.safetensors").read_bytes() == b"weights"


def test_json_has_metrics_privacy_and_parameters(run: Path) -> None:
    command_output("export", "clinic", "--to", "json", "--out", "there")
    exported = json.loads(Path("there/run.json").read_text())
    accuracies = [row["value"] for row in exported["metrics"] if row["metric"] == "test/accuracy"]
    assert accuracies == recorded_series(run)["test/accuracy"]
    assert exported["parameters"]["privacy.epsilon"] == 8.0
    assert exported["privacy"][0]["adjacency"] == "add-or-remove"


def test_held_out_metrics_of_clients_are_exported(run: Path) -> None:
    summary = json.loads((run / "summary.json").read_text())
    # "own" means that the metrics were measured on the client's own held-out rows.
    summary["by_client"]["client-02"] |= {"own": True, "metrics": {"federated": {"accuracy": 0.75}}}
    (run / "summary.json").write_text(json.dumps(summary))
    command_output("export", "clinic", "--to", "csv")
    rows = [row for row in read_csv(run / "csv/metrics.csv") if row["metric"].startswith("held-back/")]
    assert rows == [{"round": "5", "metric": "held-back/accuracy", "client": "client-02", "value": "0.75"}]


def test_tensorboard_export_is_readable_and_idempotent(run: Path) -> None:
    pytest.importorskip("tensorboard", reason="tensorboard is not installed")
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    command_output("export", "clinic", "--to", "tensorboard")
    before = (run / "tensorboard/events.out.tfevents.0.fedbucket").read_bytes()
    command_output("export", "clinic", "--to", "tensorboard")
    assert (run / "tensorboard/events.out.tfevents.0.fedbucket").read_bytes() == before
    events = EventAccumulator(str(run / "tensorboard"))
    events.Reload()
    for name, values in recorded_series(run).items():
        exported = events.Scalars(name)
        in_single_precision = [float(np.float32(value)) for value in values]
        round_numbers = list(range(len(values)))
        assert [event.value for event in exported] == in_single_precision
        assert [event.step for event in exported] == round_numbers
    assert [event.value for event in events.Scalars(SPENT_EPSILON_METRIC)] == [3.25]
    assert b"train.learning_rate" in events.SummaryMetadata("_hparams_/session_start_info").plugin_data.content


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # MLflow uses deprecated features of SQLAlchemy
def test_mlflow_defaults_to_a_local_database(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("mlflow", reason="mlflow is not installed")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    from mlflow import MlflowClient

    command_output("export", "clinic", "--to", "mlflow")
    client: Any = MlflowClient("sqlite:///mlflow.db")
    (mlflow_run,) = client.search_runs([client.get_experiment_by_name("digits").experiment_id])
    for name, values in recorded_series(run).items():
        history = sorted(client.get_metric_history(mlflow_run.info.run_id, name), key=lambda point: point.step)
        assert [point.value for point in history] == values
    assert mlflow_run.data.metrics[SPENT_EPSILON_METRIC] == 3.25
    assert mlflow_run.data.params["train.learning_rate"] == "0.1"
    assert mlflow_run.data.tags["fedbucket.settings_sha256"] == "5e" * 32  # the run's made-up digest
    assert [artifact.path for artifact in client.list_artifacts(mlflow_run.info.run_id)] == ["model.safetensors"]
    assert mlflow_run.info.status == "FINISHED"


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:The filesystem .* backend:FutureWarning")  # issued by MLflow 3.7
@pytest.mark.filterwarnings("ignore:codecs.open:DeprecationWarning")  # MLflow's file store calls it
@pytest.mark.parametrize(("reason", "status"), [("rounds", "FINISHED"), ("abandoned", "FAILED"), ("stopped", "KILLED")])
def test_repeated_mlflow_export_adds_only_new_rounds(run, monkeypatch, reason, status):
    pytest.importorskip("mlflow", reason="mlflow is not installed")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    from mlflow import MlflowClient

    round_lines = (run / "rounds.jsonl").read_text().splitlines(keepends=True)
    tracking_uri = Path("tracked").resolve().as_uri()
    summary = json.loads((run / "summary.json").read_text())
    summary["finished"]["reason"] = reason
    # Export the run after two and after five rounds, and then twice after it has ended.
    for rounds, finished in ((2, None), (5, None), (5, summary["finished"]), (5, summary["finished"])):
        (run / "rounds.jsonl").write_text("".join(round_lines[:rounds]))
        (run / "summary.json").write_text(json.dumps(summary | {"finished": finished}))
        command_output("export", "clinic", "--to", "mlflow", "--out", tracking_uri)
    client: Any = MlflowClient(tracking_uri)
    (mlflow_run,) = client.search_runs([client.get_experiment_by_name("digits").experiment_id])
    steps = [point.step for point in client.get_metric_history(mlflow_run.info.run_id, "test/accuracy")]
    assert sorted(steps) == [0, 1, 2, 3, 4]
    assert mlflow_run.info.status == status
    assert mlflow_run.info.end_time > mlflow_run.info.start_time


@pytest.mark.parametrize("rounds", [0, 2])
def test_the_export_of_an_unfinished_run_says_so_once(run, rounds):
    assert "Not finished" not in command_output("export", "clinic", "--to", "csv")
    summary = json.loads((run / "summary.json").read_text())
    lines = (run / "rounds.jsonl").read_text().splitlines(keepends=True)
    (run / "summary.json").write_text(json.dumps({"name": "digits", "settings": summary["settings"]}))
    (run / "rounds.jsonl").write_text("".join(lines[:rounds]))
    assert command_output("export", "clinic", "--to", "csv").count("warning: Not finished") == 1


@pytest.mark.lengthy
def test_unreachable_server_gives_a_one_line_error() -> None:
    pytest.importorskip("mlflow", reason="mlflow is not installed")
    output = command_output("export", "clinic", "--to", "mlflow", "--out", "http://127.0.0.1:9", status=1)
    assert output.startswith("Error: MLflow at http://127.0.0.1:9: ")
    assert output.count("\n") == 1


def test_missing_tool_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedbucket.extras.find_spec", lambda library: None)
    assert "pip install 'fedbucket[tensorboard]'" in command_output("export", "clinic", "--to", "tensorboard", status=1)


def test_bucket_can_be_exported(tmp_path: Path) -> None:
    bucket = FileStore(tmp_path / "bucket")
    for key, data in contents(Federation().run().parent_bucket).items():
        bucket.create(key, data)
    assert "--out FOLDER" in command_output("export", bucket.url, "--to", "json", status=2)
    command_output("export", bucket.url, "--to", "json", "--out", "there")
    exported = json.loads(Path("there/run.json").read_text())
    assert {row["round"] for row in exported["metrics"]} == {0, 1, 2}
    newest = bucket.read("orchard/public/models/000003.safetensors")
    assert Path("there/model.safetensors").read_bytes() == newest
