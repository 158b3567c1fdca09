"""Exports a run: as CSV, JSON, Word or SVG files, as TensorBoard events, or to MLflow."""

import json
import os
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from fedbucket.files import replacing
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.protocol.errors import RunStopped
from fedbucket.reports.content.measurements import accounts, identity, list_data, measurements, written
from fedbucket.reports.content.reader import read_settings
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.downloads import format_csv

_MOST_PARAMETERS, _MOST_METRICS = 100, 1000  # that MLflow takes in one request
_ROUNDS = "fedbucket.rounds"  # the tag that says how many rounds a run in MLflow has


def to_csv(recorded: Recorded, folder: Path) -> None:
    """Write parameters.csv, metrics.csv and privacy.csv, and the result's own tables with every digit."""
    write_data(list_data(recorded), folder)


def write_data(tables: Iterable[DataTable], folder: Path) -> None:
    """Write each table as a CSV file."""
    for table in tables:
        (folder / f"{table.name}.csv").write_text(format_csv(table), encoding="utf-8", newline="")


def to_docx(recorded: Recorded, folder: Path) -> Path:
    """Write the answer, the tables and the methods as a Word document, and return its path. `folder` may be that."""
    from fedbucket.reports.render.word import write_document  # imports python-docx

    if folder.suffix == ".docx":
        path = folder
    else:
        path = folder / f"{recorded.run.name}.docx"
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as draft:
        draft.write_bytes(write_document(recorded.result, recorded.title))
    return path


def to_svg(recorded: Recorded, folder: Path) -> list[Path]:
    """Write each figure as an SVG file, and return their paths."""
    from fedbucket.reports.render.svg_files import list_files  # imports MarkupSafe

    folder.mkdir(parents=True, exist_ok=True)
    files = {folder / name: content for name, _, content in list_files(recorded.result)}
    for path, content in files.items():
        path.write_text(content, encoding="utf-8")
    return list(files)


def to_json(recorded: Recorded, folder: Path) -> None:
    """Write run.json, which holds the same as the tables."""
    settings = read_settings(recorded.summary)
    fields = kind_of(settings).result_fields if settings else ()
    content = {
        "identity": identity(recorded),
        "parameters": recorded.parameters,
        "metrics": [
            {"round": each.round, "metric": each.name, "client": each.client, "value": each.value}
            for each in measurements(recorded.run)
        ],
        "privacy": [each._asdict() for each in accounts(recorded)],
        **{field: recorded.summary[field] for field in fields if field in recorded.summary},
    }
    (folder / "run.json").write_text(json.dumps(content, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def to_tensorboard(recorded: Recorded, folder: Path) -> None:
    """Write one event file, with the parameters for the tab HPARAMS.

    The same run gives the same bytes, and new rounds are appended, so an open TensorBoard keeps reading. Only the
    day and the differences between times are right. Values are float32, as this format has them.
    """
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.plugins.hparams.summary_v2 import hparams_pb
    from tensorboard.summary.writer.record_writer import RecordWriter

    started = _read_day(recorded)
    parameters = {
        name: value if isinstance(value, int | float) else str(value)
        for name, value in _list_set_parameters(recorded).items()
    }
    events = [Event(wall_time=started, file_version="brain.Event:2")]
    events.append(Event(wall_time=started, summary=hparams_pb(parameters, recorded.run.name, started)))
    scalars = [(each.path, each.round, each.value, each.ended) for each in measurements(recorded.run)]
    last = (len(recorded.rounds), scalars[-1][-1]) if scalars else (0, 0.0)
    scalars += [(each.path, last[0], each.epsilon_spent, last[1]) for each in accounts(recorded)]
    for tag, step, value, ended in scalars:
        summary = Summary(value=[Summary.Value(tag=tag, simple_value=value)])
        events.append(Event(wall_time=started + ended, step=step, summary=summary))
    with (folder / "events.out.tfevents.0.fedbucket").open("wb") as file:
        writer = RecordWriter(file)
        for event in events:
            writer.write(event.SerializeToString())


def _list_set_parameters(recorded: Recorded) -> dict[str, Any]:
    """Return the parameters that have a value."""
    return {name: value for name, value in recorded.parameters.items() if value is not None}


def _read_day(recorded: Recorded) -> float:
    """Return the run's day in seconds since 1970."""
    return datetime.fromisoformat(recorded.summary["date"]).replace(tzinfo=UTC).timestamp()


def to_mlflow(recorded: Recorded, folder: Path, server: str | None) -> str:
    """Add a run to the experiment with the federation's name, and return where it is.

    A run that was exported before the federation had finished gets its new rounds. A complete one is left unchanged.

    Args:
        folder: whose files become the run's artefacts.
        server: MLflow's tracking URI; None for the one that MLflow is set to.

    Raises:
        RunStopped: MLflow does not answer, or refuses.
    """
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")  # send no usage data
    os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "1")  # seven, by default, which take minutes
    from mlflow import MlflowClient, get_tracking_uri
    from mlflow.exceptions import MlflowException

    where = server or get_tracking_uri()
    try:
        client = MlflowClient(where)
        run = _open_run(client, recorded)
        if run.info.status == "RUNNING":
            ended = _log_rounds(client, run, recorded)
            client.log_artifacts(run.info.run_id, str(folder))
            if recorded.finished:
                client.set_terminated(
                    run.info.run_id, "FAILED" if recorded.run.finished == "void" else "FINISHED", ended
                )
    except MlflowException as error:
        reason = str(error).strip().splitlines()[0]
        raise RunStopped(f"MLflow at {where}: {reason}; name a server with --out or MLFLOW_TRACKING_URI") from error
    return f"{where}: experiment {recorded.run.name}, run {run.info.run_id}"


def _open_run(client: Any, recorded: Recorded) -> Any:
    """Return the run with this last model, or that of these settings which is still running in MLflow, or a new one."""
    name = recorded.run.name
    settings = recorded.summary["settings_sha256"]
    experiment = client.get_experiment_by_name(name)
    if experiment:
        number = experiment.experiment_id
    else:
        number = client.create_experiment(name)
    known = [f"tags.`fedbucket.settings_sha256` = '{settings}' and attributes.status = 'RUNNING'"]
    model = recorded.summary.get("model_sha256")
    if model:
        known.insert(0, f"tags.`fedbucket.model_sha256` = '{model}'")
    for same in known:
        there = client.search_runs([number], same, max_results=1)
        if there:
            return there[0]
    tags = {"fedbucket.settings_sha256": settings, _ROUNDS: "0"}
    return client.create_run(number, start_time=round(1000 * _read_day(recorded)), run_name=name, tags=tags)


def _log_rounds(client: Any, run: Any, recorded: Recorded) -> int:
    """Log the parameters, the metrics of those rounds that the run lacks, and the ledgers; return the last time."""
    from mlflow.entities import Metric, Param, RunTag

    started = _read_day(recorded)
    lacking = int(run.data.tags[_ROUNDS])
    metrics = [
        Metric(each.path, each.value, round(1000 * (started + each.ended)), each.round)
        for each in measurements(recorded.run)
        if each.round >= lacking
    ]
    end: int = metrics[-1].timestamp if metrics else round(1000 * started)
    metrics += [Metric(each.path, each.epsilon_spent, end, len(recorded.rounds)) for each in accounts(recorded)]
    for start in range(0, len(metrics), _MOST_METRICS):
        client.log_batch(run.info.run_id, metrics=metrics[start : start + _MOST_METRICS])
    parameters = [Param(*each) for each in written(recorded.parameters).items()]
    for start in range(0, len(parameters), _MOST_PARAMETERS):
        client.log_batch(run.info.run_id, params=parameters[start : start + _MOST_PARAMETERS])
    tags = identity(recorded) | {_ROUNDS: str(len(recorded.rounds))}
    client.log_batch(run.info.run_id, tags=[RunTag(*each) for each in tags.items()])
    return end


FORMATS: Mapping[str, Callable[[Recorded, Path], None]] = {
    "csv": to_csv,
    "json": to_json,
    "tensorboard": to_tensorboard,
}
"""The function that writes each format into a folder, beside the model."""
