"""`fedbucket export`."""

import time
from pathlib import Path

import click

from fedbucket.learners.prediction.site_format import find_client_file, list_unapplied
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.visible import visible
from fedbucket.reports.content.ending import ending
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.text import list_warnings
from fedbucket.reports.runs import export
from fedbucket.reports.runs.export_files import (
    awaits_model,
    export_adapter,
    export_metrics,
    export_publication,
    find_recorded_task,
    write_model,
)
from fedbucket.reports.runs.lookup import is_bucket, model_file, recorded, run_path
from fedbucket.reports.runs.table_models import find_table_model
from fedbucket.ui.cli.naming import RUN, STUDY, NamingCommand
from fedbucket.ui.cli.terminal import FILE, TASK, plain_errors

_PAUSE = 15  # seconds between two exports of a run in progress


@click.command(name="export", cls=NamingCommand)
@RUN
@click.option(
    "--to",
    "form",
    type=click.Choice(["docx", "svg", *export.FORMATS, "mlflow", "onnx", "peft", "xgboost"]),
    required=True,
    help="Output format.",
)
@click.option("--out", help="A folder, or MLflow's tracking URI  [default: RUN/FORM, or what MLflow is set to]")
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

    `--to csv`, `json`, `tensorboard` and `mlflow` have the settings, all metrics with every digit, each client's spent
    ε and the model. Rerun them to add newer rounds.

    `--to onnx` writes model.onnx, which takes the table's raw columns. RUN may then be a model file, and --out
    an .onnx file. `--to peft` writes the adapter of a Hugging Face model. `--to xgboost` writes boosted trees as
    model.json.
    """
    if follow and form in ("docx", "svg", "onnx", "peft", "xgboost"):
        raise click.UsageError(f"--follow cannot be combined with --to {form}")
    if task and form != "peft":
        raise click.UsageError("--task needs --to peft")
    if form == "onnx":
        with plain_errors("onnx"):
            click.echo(_export_onnx(run, federation, out, client))
        return
    if client:
        raise click.UsageError("--client needs --to onnx")
    if form in ("docx", "svg"):
        with plain_errors("docx" if form == "docx" else "report"):
            click.echo(_export_publication(run, federation, form, out))
        return
    if form == "xgboost":
        with plain_errors():
            click.echo(_export_xgboost(run, federation, out))
        return
    if form == "peft":
        with plain_errors("client"):
            click.echo(_export_peft(run, federation, out, task))
        return
    with plain_errors(form if form in ("mlflow", "tensorboard") else None):
        if out is None and is_bucket(run) and form != "mlflow":
            raise click.UsageError("for a bucket name the folder with --out FOLDER")
        while follow and is_bucket(run) and awaits_model(run, federation):
            time.sleep(_PAUSE)
        while True:
            found = recorded(run, federation)
            where = export_metrics(found, model_file(run, federation), form, out or _folder(run, form))
            if found.finished or not follow:
                break
            time.sleep(_PAUSE)
        _print_warnings(found)
        click.echo(where)


def _export_publication(run: str, federation: str | None, form: str, out: str | None) -> str:
    """Return the files that were written, one per line."""
    if out is None and is_bucket(run):
        raise click.UsageError("for a bucket name the folder with --out FOLDER")
    found = recorded(run, federation)
    paths = export_publication(found, form, Path(out) if out else run_path(run) / form)
    _print_warnings(found)
    return "\n".join(map(str, paths))


def _print_warnings(found: Recorded) -> None:
    if not found.finished and all(notice.code != "unfinished" for notice in found.result.notices):
        remedy = "Export again after the last round, or add --follow."
        click.echo(Notice("unfinished", ending(found.run), "The export has no results yet.", remedy).line, err=True)
    for line in list_warnings(found.result):
        click.echo(line, err=True)


def _export_peft(run: str, federation: str | None, out: str | None, task_path: Path | None) -> Path:
    """Return the adapter's folder."""
    is_file = not is_bucket(run) and Path(run).is_file()
    if is_file or is_bucket(run):
        if out is None or task_path is None:
            raise click.UsageError("for a bucket or a model file, name the task with --task and the folder with --out")
    elif task_path is None:
        task_path = find_recorded_task(run, federation)
        if task_path is None:
            raise click.UsageError("the run has recorded no task module: name it with --task")
    folder = Path(out) if out else run_path(run) / "peft"
    weights = Path(run).read_bytes() if is_file else model_file(run, federation)
    for line in export_adapter(weights, task_path, folder):
        click.echo(line, err=True)
    return folder


def _export_onnx(run: str, federation: str | None, out: str | None, client: Path | None) -> Path:
    """Return the file that was written."""
    from fedbucket.learners.prediction.onnx_export import describe_inputs, oldest_runtime, to_onnx  # imports onnx

    model = _find_fitted_model(run, federation, out, ".onnx")
    own = find_client_file(run, client)
    if own is not None:
        model = model.at_site(read_client(own).id)
    declared = read_client(client).file if client else None
    content = to_onnx(model, declared)
    path = write_model(model, content, Path(out) if out else run_path(run) / "onnx", ".onnx")
    lines = [
        f"The graph expects {f'values as {client} declares them' if client else 'the agreed units and categories'}. "
        "Unlike `predict`, it detects nothing and reports no unfit values. Its inputs:",
        *(f"  {each}" for each in describe_inputs(model, declared)),
        f"It needs onnxruntime {oldest_runtime(content)} or later.",
        f"privacy: {model.privacy}",
        *(notice.line for notice in model.notices),
        *(f"warning: {each}" for each in list_unapplied(run, client, model.table)),
    ]
    click.echo(visible("\n".join(lines)), err=True)
    return path


def _export_xgboost(run: str, federation: str | None, out: str | None) -> Path:
    """Return the file that was written."""
    model = _find_fitted_model(run, federation, out, ".json")
    path = write_model(model, model.to_xgboost(), Path(out) if out else run_path(run) / "xgboost", ".json")
    lines = [
        f"The inputs are {', '.join(map(repr, model.table.features))}, in the agreed units.",
        "A category is the index of its level in the attribute `levels`, and a date its ordinal day.",
        f"privacy: {model.privacy}",
        *(f"warning: {each}" for each in model.warnings),
    ]
    if model.table.never_negative:
        lines.append("warning: XGBoost's format has no floor: raise its negative predictions to 0, as `predict` does.")
    click.echo(visible("\n".join(lines)), err=True)
    return path


def _find_fitted_model(run: str, federation: str | None, out: str | None, suffix: str) -> TableModel:
    if out is None and ("://" in run or Path(run).is_file()):
        raise click.UsageError(f"name the file with --out FILE{suffix}")
    model = find_table_model(run, federation)
    model.require_fitted(run)
    return model


def _folder(run: str, form: str) -> str | None:
    if form == "mlflow":
        return None
    return str(run_path(run) / form)
