"""`fedbucket export`.

`federation` is the value of --study. `is_bucket(run)` is true for a bucket's URL, and for a client.toml that names one.
"""

import time
from functools import partial
from pathlib import Path

import click

from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.content.ending import ending
from fedbucket.reports.content.measurements import describe_exact_metrics
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.text import list_warnings
from fedbucket.reports.runs import export
from fedbucket.reports.runs.client_buckets import read_client_for
from fedbucket.reports.runs.export_files import (
    awaits_model,
    export_adapter,
    export_metrics,
    export_publication,
    find_recorded_task,
    write_model,
)
from fedbucket.reports.runs.lookup import is_bucket, model_file, read_recorded_run, run_path
from fedbucket.reports.runs.table_models import find_table_model
from fedbucket.table_models.use.site_format import find_client_file, list_unapplied
from fedbucket.ui.cli.naming import RUN, STUDY, NamingCommand
from fedbucket.ui.cli.terminal import FILE, TASK, plain_errors

_PAUSE_SECONDS = 15  # seconds between two exports of a run in progress
_EXTRA_BY_FORMAT = {
    "docx": "docx",
    "svg": "report",
    "onnx": "onnx",
    "peft": "client",
    "mlflow": "mlflow",
    "tensorboard": "tensorboard",
}


@click.command(name="export", cls=NamingCommand)
@RUN
@click.option(
    "--to",
    "form",
    type=click.Choice(["docx", "svg", *export.FORMATS, "mlflow", "onnx", "peft", "xgboost"]),
    required=True,
    help="Output format.",
)
@click.option(
    "--out",
    help="A folder, or MLflow's tracking URI  [default: a folder in RUN that is named after --to, or MLflow's setting]",
)
@STUDY
@click.option("--follow", is_flag=True, help="Keep exporting until the run finishes.")
@click.option("--client", type=FILE, help="ONNX: a client.toml whose site effect and [file] section the graph applies.")
@click.option("--task", type=TASK, help="PEFT: the task file or folder  [default: that of a local run]")
def command(
    run: str,
    form: str,
    out: str | None,
    federation: str | None,
    follow: bool,
    client: Path | None = None,
    task: Path | None = None,
) -> None:
    """Export results for a paper or a tracker, or the model.

    RUN is a run folder, its name under runs/, or a client.toml. `--to docx` writes the answer, tables, figures and
    methods for Word, and --out may then be a .docx file. `--to svg` writes the figures.

    `--to csv`, `json`, `tensorboard` and `mlflow` have the settings, all metrics with every digit, each site's spent ε
    and the model. Rerun them to add newer rounds.

    `--to onnx` writes model.onnx, which takes the table's raw columns. RUN may then be a model file, and --out an .onnx
    file. `--to peft` writes the adapter of a Hugging Face model. `--to xgboost` writes boosted trees as model.json.
    """
    if follow and form in ("docx", "svg", "onnx", "peft", "xgboost"):
        raise click.UsageError(f"--follow cannot be combined with --to {form}")
    if task and form != "peft":
        raise click.UsageError("--task needs --to peft")
    if client and form != "onnx":
        raise click.UsageError("--client needs --to onnx")

    with plain_errors(_EXTRA_BY_FORMAT.get(form)):
        if form == "onnx":
            click.echo(_export_onnx(run, federation, out, client))
        elif form in ("docx", "svg"):
            click.echo(_export_publication(run, federation, form, out))
        elif form == "xgboost":
            click.echo(_export_xgboost(run, federation, out))
        elif form == "peft":
            click.echo(_export_peft(run, federation, out, task))
        else:
            click.echo(_export_metrics(run, federation, form, out, follow=follow))


def _export_metrics(run: str, federation: str | None, form: str, out: str | None, *, follow: bool) -> str:
    """Export once or, with `follow`, until the run has finished; return the destination."""
    if out is None and is_bucket(run) and form != "mlflow":
        raise click.UsageError("for a bucket, name the folder with --out FOLDER")
    while follow and is_bucket(run) and awaits_model(run, federation):  # a consortium's study has not started yet
        time.sleep(_PAUSE_SECONDS)
    while True:
        records = read_recorded_run(run, federation)
        destination = export_metrics(records, model_file(run, federation), form, out or _default_folder(run, form))
        if records.finished or not follow:
            break
        time.sleep(_PAUSE_SECONDS)
    _print_warnings(records)
    caveat = describe_exact_metrics(records)
    if caveat is not None:
        click.echo(escape_invisible(Notice("data-remark", caveat).line), err=True)
    return str(destination)


def _export_publication(run: str, federation: str | None, form: str, out: str | None) -> str:
    """Write the Word document or the figures, and return their paths, one per line."""
    if out is None and is_bucket(run):
        raise click.UsageError("for a bucket, name the folder with --out FOLDER")
    records = read_recorded_run(run, federation)
    paths = export_publication(records, form, _choose_output(run, form, out))
    _print_warnings(records)
    return "\n".join(map(str, paths))


def _print_warnings(records: Recorded) -> None:
    if not records.finished and not _has_unfinished_notice(records):
        remedy = "Export again after the last round, or add --follow."
        click.echo(Notice("unfinished", ending(records.run), "The export has no results yet.", remedy).line, err=True)
    for line in list_warnings(records.result):
        click.echo(line, err=True)


def _has_unfinished_notice(records: Recorded) -> bool:
    return any(notice.code == "unfinished" for notice in records.result.notices)


def _export_peft(run: str, federation: str | None, out: str | None, task_path: Path | None) -> Path:
    """Write a Hugging Face model's adapter, and return its folder."""
    is_file = not is_bucket(run) and Path(run).is_file()
    if is_file or is_bucket(run):
        if out is None or task_path is None:
            raise click.UsageError("for a bucket or a model file, name the task with --task and the folder with --out")
    elif task_path is None:
        task_path = find_recorded_task(run, federation)
        if task_path is None:
            raise click.UsageError("the run has recorded no task module: name it with --task")
    folder = _choose_output(run, "peft", out)
    weights = Path(run).read_bytes() if is_file else model_file(run, federation)
    for line in export_adapter(weights, task_path, folder):
        click.echo(line, err=True)
    return folder


def _export_onnx(run: str, federation: str | None, out: str | None, client: Path | None) -> Path:
    """Write the model as an ONNX graph, describe its inputs on standard error, and return its path."""
    from fedbucket.table_models.use.onnx_export import describe_inputs, oldest_runtime, to_onnx  # imports onnx

    model = _find_fitted_model(run, federation, out, ".onnx")
    client_file = find_client_file(run, client)  # --client, or else RUN if that is a client.toml
    if client_file is not None:
        model = model.at_site(read_client(client_file).id)
    # A [file] section is applied only if --client names it. `list_unapplied` warns of one that is ignored.
    read_for_study = partial(read_client_for, federation=model.federation)
    file_format = read_for_study(client).file if client else None
    content = to_onnx(model, file_format)
    path = write_model(model, content, _choose_output(run, "onnx", out), ".onnx")

    expected_values = f"values as {client} declares them" if client else "the agreed units and categories"
    notices = list(model.notices)
    notices += [Notice("unapplied-format", text) for text in list_unapplied(run, client, model.table, read_for_study)]
    lines = [
        f"The graph expects {expected_values}. "
        "Unlike `predict`, it does not detect a table's format or report invalid values. Its inputs:",
        *(f"  {description}" for description in describe_inputs(model, file_format)),
        f"It needs onnxruntime {oldest_runtime(content)} or later.",
        f"privacy: {model.privacy}",
        *(notice.line for notice in notices),
    ]
    click.echo(escape_invisible("\n".join(lines)), err=True)
    return path


def _export_xgboost(run: str, federation: str | None, out: str | None) -> Path:
    """Write boosted trees in XGBoost's format, describe their inputs on standard error, and return the path."""
    model = _find_fitted_model(run, federation, out, ".json")
    path = write_model(model, model.to_xgboost(), _choose_output(run, "xgboost", out), ".json")

    notices = [notice for notice in model.notices if notice.severity != "note"]
    if model.table.never_negative:
        problem = "XGBoost's format cannot bound predictions: replace negative predictions with 0, as `predict` does."
        notices.append(Notice("lossy-export", problem))
    inputs = ", ".join(repr(name) for name in model.table.features)
    lines = [
        f"The inputs are {inputs}, in the agreed units.",
        "A category is the index of its level in the attribute `levels`, and a date its ordinal day.",
        f"privacy: {model.privacy}",
        *(notice.line for notice in notices),
    ]
    click.echo(escape_invisible("\n".join(lines)), err=True)
    return path


def _find_fitted_model(run: str, federation: str | None, out: str | None, suffix: str) -> TableModel:
    """Return the table model to export. Only a run's folder has a default output, so a bucket or a file needs `out`."""
    if out is None:
        is_bucket_or_file = "://" in run or Path(run).is_file()
        if is_bucket_or_file:
            raise click.UsageError(f"name the file with --out FILE{suffix}")
    model = find_table_model(run, federation)
    model.require_fitted(run)
    return model


def _choose_output(run: str, form: str, out: str | None) -> Path:
    return Path(out) if out else run_path(run) / form


def _default_folder(run: str, form: str) -> str | None:
    if form == "mlflow":  # MLflow has its own default location
        return None
    return str(run_path(run) / form)
