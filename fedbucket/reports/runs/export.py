"""Export a run: as CSV, JSON, Word or SVG files, as TensorBoard events, or to MLflow."""

import io
import json
import os
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from fedbucket.files import OutputKind, write_file
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.made_up import MARK
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.output_kinds import DOCUMENT, marked_by, read_csv_header, read_json_object
from fedbucket.protocol.errors import RunStopped
from fedbucket.reports.content.measurements import (
    describe_exact_metrics,
    describe_run_identity,
    format_settings,
    list_data,
    list_privacy_costs,
    measurements,
)
from fedbucket.reports.content.reader import read_settings
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.downloads import format_csv

# MLflow's limits for one request.
_MAX_PARAMETERS = 100
_MAX_METRICS = 1000
_ROUNDS_TAG = "fedbucket.rounds"  # the number of rounds that were exported to MLflow
# MLflow's status for a run's ending. Any other ending is FINISHED.
_MLFLOW_STATUSES: Mapping[str | None, str] = {
    "void": "FAILED",
    "abandoned": "FAILED",
    "declined": "FAILED",
    "unapproved": "FAILED",
    "stopped": "KILLED",
}
_FIGURE = marked_by("an unedited figure", b'<svg xmlns="http://www.w3.org/2000/svg" role="img" fill=')
_LEADING_COLUMNS = 2
_RUN_JSON = OutputKind("an earlier export", lambda path: {"identity", "parameters"} <= read_json_object(path).keys())


def to_csv(recorded: Recorded, folder: Path) -> None:
    """Write parameters.csv, metrics.csv and privacy.csv, and the result's own tables without rounding."""
    write_data(list_data(recorded), folder)
    _note_exact_metrics(recorded, folder)


def _note_exact_metrics(recorded: Recorded, folder: Path) -> None:
    """Name the metrics that ε does not cover in a file of their own, for a format that has no place for a note."""
    caveat = describe_exact_metrics(recorded)
    if caveat is not None:
        if recorded.result.is_made_up:
            caveat = f"{MARK}: {caveat}"
        write_file(folder / "exact-figures.txt", f"{caveat}\n", marked_by("a note on an export", "ε".encode()))


def write_data(tables: Iterable[DataTable], folder: Path) -> None:
    """Write each table as a CSV file."""
    for table in tables:
        write_file(folder / f"{table.name}.csv", format_csv(table), _earlier_version(table))


def _earlier_version(table: DataTable) -> OutputKind:
    """Return the kind of a table's earlier exports. They start with the same columns, and may differ in later ones."""
    leading = list(table.columns[:_LEADING_COLUMNS])
    return OutputKind("an earlier export", lambda path: read_csv_header(path)[:_LEADING_COLUMNS] == leading)


def to_docx(recorded: Recorded, folder: Path) -> Path:
    """Write the result as a Word document, and return its path. `folder` may also be the path of a .docx file."""
    from fedbucket.reports.render.word import write_document  # imports python-docx

    if folder.suffix == ".docx":
        path = folder
    else:
        path = folder / f"{recorded.run.name}.docx"
    path.parent.mkdir(parents=True, exist_ok=True)
    document = write_document(recorded.result, recorded.title)
    write_file(path, document, DOCUMENT)
    return path


def to_svg(recorded: Recorded, folder: Path) -> list[Path]:
    """Write each figure as an SVG file, and return their paths."""
    from fedbucket.reports.render.svg_files import list_files  # imports MarkupSafe

    folder.mkdir(parents=True, exist_ok=True)
    files = {folder / name: content for name, _, content in list_files(recorded.result)}
    for path, content in files.items():
        write_file(path, content, _FIGURE)
    return list(files)


def to_json(recorded: Recorded, folder: Path) -> None:
    """Write run.json, with the run's identity, parameters, metrics, privacy costs and results."""
    settings = read_settings(recorded.summary)
    fields = kind_of(settings).result_fields if settings else ()
    content = {
        "identity": describe_run_identity(recorded),
        "parameters": recorded.parameters,
        "metrics": [
            {"round": point.round, "metric": point.name, "client": point.client, "value": point.value}
            for point in measurements(recorded.run)
        ],
        "privacy": [cost._asdict() for cost in list_privacy_costs(recorded)],
    }
    for field in fields:
        if field in recorded.summary:
            content[field] = recorded.summary[field]
    text = json.dumps(content, indent=2, ensure_ascii=False) + "\n"
    write_file(folder / "run.json", text, _RUN_JSON)


def to_tensorboard(recorded: Recorded, folder: Path) -> None:
    """Write one event file, with the parameters for the tab HPARAMS.

    Exporting a run again writes the same bytes for its earlier rounds, followed by the new rounds, so a running
    TensorBoard can keep reading the file. Times count from midnight (UTC) of the run's date. Values are float32.
    """
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.plugins.hparams.summary_v2 import hparams_pb
    from tensorboard.summary.writer.record_writer import RecordWriter

    start_time = _start_of_day(recorded)
    parameters = _list_hyperparameters(recorded)
    events = [Event(wall_time=start_time, file_version="brain.Event:2")]
    events.append(Event(wall_time=start_time, summary=hparams_pb(parameters, recorded.run.name, start_time)))

    def add_scalar(tag: str, value: float, step: int, seconds: float) -> None:
        summary = Summary(value=[Summary.Value(tag=tag, simple_value=value)])
        events.append(Event(wall_time=start_time + seconds, step=step, summary=summary))

    end_seconds = 0.0
    for point in measurements(recorded.run):
        add_scalar(tag=point.path, value=point.value, step=point.round, seconds=point.ended)
        end_seconds = point.ended
    for cost in list_privacy_costs(recorded):
        add_scalar(cost.path, cost.epsilon_spent, step=len(recorded.rounds), seconds=end_seconds)

    content = io.BytesIO()
    writer = RecordWriter(content)
    for event in events:
        writer.write(event.SerializeToString())
    kind = marked_by("a file of TensorBoard events", b"brain.Event")
    write_file(folder / "events.out.tfevents.0.fedbucket", content.getvalue(), kind)
    _note_exact_metrics(recorded, folder)


def _list_hyperparameters(recorded: Recorded) -> dict[str, float | str]:
    """Return the settings that have a value, as the numbers and strings that TensorBoard accepts."""
    parameters: dict[str, float | str] = {}
    for name, value in recorded.parameters.items():
        if isinstance(value, int | float):
            parameters[name] = value
        elif value is not None:
            parameters[name] = str(value)
    return parameters


def _start_of_day(recorded: Recorded) -> float:
    """Return the start of the run's day in UTC, in seconds since 1970."""
    midnight = datetime.fromisoformat(str(recorded.fields.date))
    return midnight.replace(tzinfo=UTC).timestamp()


def to_mlflow(recorded: Recorded, folder: Path, server: str | None) -> str:
    """Log the run in the MLflow experiment that is named after the federation, and return its location as text.

    If an earlier export was made before the federation had finished, the new rounds are added to that MLflow run.
    If the finished run has already been exported, nothing changes.

    Args:
        folder: the folder with the files that become the run's artefacts.
        server: MLflow's tracking URI. With None, MLflow's own configuration decides.

    Raises:
        RunStopped: MLflow does not answer, or refuses.
    """
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")  # send no usage data
    os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "1")  # the default of seven retries takes minutes
    from mlflow import MlflowClient, get_tracking_uri
    from mlflow.exceptions import MlflowException

    tracking_uri = server or get_tracking_uri()
    try:
        client = MlflowClient(tracking_uri)
        run = _open_run(client, recorded)
        if run.info.status == "RUNNING":  # a new MLflow run, or one that an earlier export left unfinished
            end_ms = _log_rounds(client, run, recorded)
            client.log_artifacts(run.info.run_id, str(folder))
            if recorded.finished:
                status = _MLFLOW_STATUSES.get(recorded.run.finished, "FINISHED")
                client.set_terminated(run.info.run_id, status, end_ms)
    except MlflowException as error:
        first_line = str(error).strip().split("\n")[0]
        raise RunStopped(
            f"MLflow at {tracking_uri}: {first_line}; name a server with --out or MLFLOW_TRACKING_URI"
        ) from error
    return f"{tracking_uri}: experiment {recorded.run.name}, run {run.info.run_id}"


def _open_run(client: Any, recorded: Recorded) -> Any:
    """Return the MLflow run to log to. Prefer a run with the same model, then an unfinished run with the same settings.

    If neither exists, a new run is created.
    """
    name = recorded.run.name
    settings_digest = recorded.fields.settings_sha256
    experiment = client.get_experiment_by_name(name)
    if experiment:
        experiment_id = experiment.experiment_id
    else:
        experiment_id = client.create_experiment(name)
    filters = []
    model_digest = recorded.fields.model_sha256
    if model_digest:
        filters.append(f"tags.`fedbucket.model_sha256` = '{model_digest}'")
    filters.append(f"tags.`fedbucket.settings_sha256` = '{settings_digest}' and attributes.status = 'RUNNING'")
    for filter_ in filters:
        matches = client.search_runs([experiment_id], filter_, max_results=1)
        if matches:
            return matches[0]
    tags = {"fedbucket.settings_sha256": settings_digest, _ROUNDS_TAG: "0"}
    return client.create_run(experiment_id, start_time=round(1000 * _start_of_day(recorded)), run_name=name, tags=tags)


def _log_rounds(client: Any, run: Any, recorded: Recorded) -> int:
    """Log the parameters, the new rounds' metrics and the spent ε. Return the end time, in milliseconds since 1970."""
    from mlflow.entities import Metric, Param, RunTag

    start_time = _start_of_day(recorded)
    first_new_round = int(run.data.tags[_ROUNDS_TAG])
    end_ms = round(1000 * start_time)
    metrics = []
    for point in measurements(recorded.run):
        end_ms = round(1000 * (start_time + point.ended))  # `ended` is the round's end, in seconds into the run
        if point.round >= first_new_round:
            metrics.append(Metric(point.path, point.value, end_ms, point.round))
    for cost in list_privacy_costs(recorded):
        metrics.append(Metric(cost.path, cost.epsilon_spent, end_ms, len(recorded.rounds)))

    for start in range(0, len(metrics), _MAX_METRICS):
        client.log_batch(run.info.run_id, metrics=metrics[start : start + _MAX_METRICS])
    parameters = [Param(name, value) for name, value in format_settings(recorded.parameters).items()]
    for start in range(0, len(parameters), _MAX_PARAMETERS):
        client.log_batch(run.info.run_id, params=parameters[start : start + _MAX_PARAMETERS])
    tags = describe_run_identity(recorded) | {_ROUNDS_TAG: str(len(recorded.rounds))}
    client.log_batch(run.info.run_id, tags=[RunTag(name, value) for name, value in tags.items()])
    return end_ms


FORMATS: Mapping[str, Callable[[Recorded, Path], None]] = {
    "csv": to_csv,
    "json": to_json,
    "tensorboard": to_tensorboard,
}
"""For each format, the function that writes a run's settings and metrics into a folder."""
