"""`fedbucket predict`."""

import shutil
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

import click

from fedbucket.client.data import client_source, data_source
from fedbucket.files import private_scratch, replacing
from fedbucket.learners.personalization import NOT_COVERED
from fedbucket.learners.prediction.input_check import InputCheck
from fedbucket.learners.prediction.scoring import write_predictions
from fedbucket.learners.prediction.site_format import complete_declaration, find_client_file, list_unapplied
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.visible import visible
from fedbucket.reports.runs.client_buckets import read_client_for
from fedbucket.reports.runs.table_models import find_table_model
from fedbucket.tables.formats.progress import show_reading
from fedbucket.tables.formats.sources import Source
from fedbucket.ui.cli.naming import STUDY, NamingCommand
from fedbucket.ui.cli.terminal import FILE, TABLE, plain_errors

_OVERRIDE = "--allow-out-of-range"
_DECLARE = ", declare its `factor`, `missing` codes or `date_format` in the [file] section of --client"


@click.command(name="predict", cls=NamingCommand)
@click.argument("model", metavar="(MODEL | --parent URL)")
@click.argument("table", type=TABLE)
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="The CSV file  [default: standard output]")
@click.option(
    "--keep", multiple=True, metavar="COLUMN", help="Copy a column, such as an id, to the output. Repeatable."
)
@click.option(_OVERRIDE, is_flag=True, help="Score the table even if most of a column is out of range or unreadable.")
@STUDY
@click.option("--settings", type=FILE, help="The federation.toml of a logistic, linear or mlp model file.")
@click.option("--client", type=FILE, help="The client.toml of TABLE's site, for its effect and its [file] section.")
@click.option("--horizon", type=float, help="Survival: predict the risk of an event up to this time.")
@click.option(
    "--encoder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Images and text: a folder with the pretrained encoder, instead of a download.",
)
def command(
    model: str,
    table: Path | str,
    out: Path | None,
    keep: tuple[str, ...],
    allow_out_of_range: bool,
    federation: str | None,
    settings: Path | None,
    client: Path | None = None,
    horizon: float | None = None,
    encoder: Path | None = None,
) -> None:
    """Score the rows of a table with a trained table model.

    MODEL is a run, a model file or its folder, or a client.toml. TABLE is a file, folder or URL and needs
    no target column. The output is CSV with one row per input row, in order: `prediction`, and `probability_<class>`
    for each class. Unknown categories and values outside the model's range are counted on standard error. A table of 20
    rows or more is refused if most of a column is outside that range, which usually means another unit.

    A survival model gives `hazard_ratio`, or `risk` with --horizon. A Cox model takes the baseline hazard from the data
    of --client, and a model with site effects takes that site's. A model of images also takes a folder of
    images as TABLE, and the output then starts with each file's path.
    """
    with plain_errors(after="no predictions were written"), show_reading(sys.stderr), ExitStack() as stack:
        try:
            _refuse_overwriting(out, [Path(table), Path(model), *filter(None, [settings, client])])
            found = find_table_model(model, federation, settings)
            found.require_fitted(model)
            study = found.federation
            own = find_client_file(model, client)
            scratch = stack.enter_context(private_scratch(read_client(own).scratch if own else None))
            if own is not None:
                found = found.at_site(read_client(own).id)
                if found.table.encoder is not None and (named := read_client(own).encoder):
                    found = found.with_encoder(own.resolve().parent / named)
            if encoder is not None:
                found = found.with_encoder(encoder)
            if horizon is not None:
                found = found.at_horizon(horizon, _find_own_rows(found, own, study, scratch))
            for warning in list_unapplied(model, client, found.table):
                click.echo(visible(f"warning: {warning}"), err=True)
            rows = _open_source(table, client, study, scratch)
            rows, detected = complete_declaration(rows, found.table)
            if detected:
                click.echo(visible(detected), err=True)
            with replacing(out or scratch / "predictions", found.privacy == NOT_COVERED) as draft:
                with draft.open("w", encoding="utf-8", newline="") as file:
                    check = write_predictions(found, rows, keep, file)
                if not allow_out_of_range:
                    remedy = "Convert the column" + _DECLARE * (found.table.version > 1)
                    check.refuse_mismatch(str(table), _OVERRIDE, remedy)
        except FedbucketError as error:
            raise FedbucketError(visible(str(error))) from error
        if out is None:
            _print_file(scratch / "predictions")
        _report(found, check, out)


def _find_own_rows(found: TableModel, client: Path | None, study: str | None, scratch: Path) -> str | None:
    """Return the client's data, if a Cox model needs them."""
    if client is None or not found.needs_own_rows:
        return None
    return client_source(client.resolve().parent, read_client_for(client, study), scratch / "own")


def _refuse_overwriting(out: Path | None, inputs: Iterable[Path]) -> None:
    if out is None or not out.is_file():
        return
    if out.suffix == ".safetensors" or any(path.is_file() and path.samefile(out) for path in inputs):
        raise FedbucketError(f"--out {out} would overwrite an input or a model: name another file")


def _open_source(table: Path | str, client: Path | None, study: str | None, scratch: Path) -> Source:
    own = read_client_for(client, study) if client else None
    if isinstance(table, str):
        table = Path(data_source(Path(), table, scratch / "copies", own.identity if own else ()))
    return Source.of(_seekable(table, scratch), own.file if own else None)


def _seekable(table: Path, scratch: Path) -> Path:
    """Return the table, or a copy of it if it is a pipe: the reader opens a file more than once."""
    if table.is_file() or table.is_dir():
        return table
    with table.open("rb") as source, (scratch / "input").open("wb") as copy:
        shutil.copyfileobj(source, copy)
    return scratch / "input"


def _print_file(path: Path) -> None:
    is_terminal = sys.stdout.isatty()
    stdout = sys.stdout.buffer
    with path.open("rb") as file:
        stdout.writelines((visible(line.decode()).encode() for line in file) if is_terminal else file)
    stdout.flush()


def _report(model: TableModel, check: InputCheck, out: Path | None) -> None:
    privacy = model.privacy if out else model.privacy.replace(", ", "; ")  # beside CSV rows, it must not look like one
    lines = [
        f"scored {check.rows} row{'s' * (check.rows != 1)}" + (f" into {out}" if out else ""),
        f"privacy: {privacy}",
        *(notice.line for notice in model.notices),
        *(f"warning: {each}" for each in check.list_notes()),
    ]
    click.echo(visible("\n".join(lines)), err=True)
