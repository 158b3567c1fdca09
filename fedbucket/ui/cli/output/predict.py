"""`fedbucket predict`."""

import shutil
import sys
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from fedbucket.client.data import client_source, data_source
from fedbucket.files import private_scratch, replacing, require_replaceable
from fedbucket.learners.prediction.input_check import InputCheck
from fedbucket.learners.prediction.table_model import AVERAGE_SITE_CODES, TableModel
from fedbucket.protocol.errors import ConsentRefused, FedbucketError
from fedbucket.protocol.model_file import NOT_COVERED
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.promise import omit_repeated_unit
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.visible import escape_invisible
from fedbucket.reports.runs.client_buckets import read_client_for
from fedbucket.reports.runs.own_ranges import measure_own_ranges
from fedbucket.reports.runs.table_models import find_table_model
from fedbucket.table_models.use.output_file import earlier_predictions, require_csv_name
from fedbucket.table_models.use.scoring import write_predictions
from fedbucket.table_models.use.site_format import Completion, complete_declaration, find_client_file, list_unapplied
from fedbucket.tables.detect.file_section import format_declaration
from fedbucket.tables.formats.progress import show_reading
from fedbucket.tables.formats.sources import Source, with_reading
from fedbucket.tables.formats.workbooks import keeping_workbooks
from fedbucket.ui.cli.brief import echo_notice
from fedbucket.ui.cli.file_options import SHEET, SKIP_ROW
from fedbucket.ui.cli.naming import STUDY, NamingCommand
from fedbucket.ui.cli.terminal import FILE, TABLE, TASK, plain_errors

_ALLOW_OUT_OF_RANGE = "--allow-out-of-range"
_DECLARATION_ADVICE = ", declare its `factor`, `missing` codes or `date_format` in the [file] section of --client"


@click.command(name="predict", cls=NamingCommand, params=[SHEET, SKIP_ROW])
@click.argument("model", metavar="(MODEL | --parent URL)")
@click.argument("table", type=TABLE)
@click.option("--out", type=click.Path(dir_okay=False, path_type=Path), help="The CSV file  [default: standard output]")
@click.option(
    "--keep", multiple=True, metavar="COLUMN", help="Copy a column, such as an id, to the output. Repeatable."
)
@click.option(
    _ALLOW_OUT_OF_RANGE, is_flag=True, help="Score the table even if most of a column is out of range or unreadable."
)
@STUDY
@click.option("--settings", type=FILE, help="The summary.json or federation.json of a network on a table.")
@click.option("--task", type=TASK, help="The custom task that trained the model  [default: that of a local run]")
@click.option("--client", type=FILE, help="The client.toml of TABLE's site, for its effect and its [file] section.")
@click.option("--horizon", type=float, help="Survival: predict the risk of an event up to this time.")
@click.option(
    "--encoder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Images and text: a folder with the pretrained encoder, instead of a download.",
)
@keeping_workbooks()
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
    task: Path | None = None,
    sheets: tuple[str, ...] = (),
    skip_rows: tuple[str, ...] = (),
) -> None:
    """Score the rows of a table with a trained table model.

    MODEL is a run, a model file or its folder, or a client.toml. TABLE is a file, folder or URL and needs no target
    column. The output is CSV with one row per input row, in order: `prediction`, and `probability_<class>` for each
    class. Unknown categories and values outside the model's range are counted on standard error. A table of 20 rows or
    more is refused if most of a column is outside that range or far too small, which usually means another unit. The
    `data` of --client only gets a warning. A row without any readable input gets empty cells.

    A survival model gives `hazard_ratio`, or `risk` with --horizon. A Cox model takes the baseline hazard from the data
    of --client, and a model with site effects takes that site's. A model of images also takes a folder of images as
    TABLE, and the output then starts with each file's path.
    """
    with plain_errors(after="no predictions were written"), show_reading(sys.stderr), ExitStack() as stack:
        try:
            table_model = find_table_model(model, federation, settings, task)
            table_model.require_fitted(table_model.federation or model)
            study = table_model.federation
            client_file = find_client_file(model, client)  # --client, or else MODEL if that is a client.toml
            kind = earlier_predictions(keep, _list_tables(table, client_file))
            if out is not None:
                require_csv_name(out)
                require_replaceable(out, kind)
            scratch_setting = read_client(client_file).scratch if client_file else None
            scratch = stack.enter_context(private_scratch(scratch_setting))

            table_model = _apply_options(table_model, client_file, encoder, horizon, scratch)
            # A [file] section is applied only if --client names it. Warn of one that is ignored.
            read_for_study = partial(read_client_for, federation=study)
            unapplied = list_unapplied(model, client, table_model.table, read_for_study)
            for warning in unapplied:
                echo_notice(Notice("unapplied-format", warning))
            # A learned range has noise, and can miss a small site's values, although the model was trained on them.
            is_read_as_in_training = not unapplied and _is_own_data(table, client_file, study)

            rows = with_reading(_open_source(table, client, study, scratch), table_model.reading_version)
            # Detect the parts of the format that no [file] section declares.
            completion = complete_declaration(rows, table_model.table, sheets, skip_rows)
            _report_format(completion)
            rows = completion.source

            # No ε covers a personalised model, so only the owner may read its predictions.
            is_personalized = table_model.privacy == NOT_COVERED
            with replacing(out or scratch / "predictions", is_private=is_personalized, kind=kind) as temporary_file:
                with temporary_file.open("w", encoding="utf-8", newline="") as file:
                    check = write_predictions(table_model, rows, keep, file, is_one_site=client is not None)
                # The inputs are checked while they are scored. If this raises, `replacing` discards the predictions.
                if not allow_out_of_range and not is_read_as_in_training:
                    check.require_matching_values(str(table), _ALLOW_OUT_OF_RANGE, _suggest_remedy(table_model))
        except FedbucketError as error:
            raise FedbucketError(escape_invisible(str(error))) from error
        if out is None:
            _print_file(scratch / "predictions")
        _report(table_model, check, out)


def _apply_options(
    model: TableModel, client_file: Path | None, encoder: Path | None, horizon: float | None, scratch: Path
) -> TableModel:
    """Return the model for the site, the encoder and the horizon that the options name."""
    study = model.federation
    if client_file is not None:
        model = _adapt_to_site(model, client_file)
    if encoder is not None:
        model = model.with_encoder(encoder)
    if horizon is not None:
        model = model.at_horizon(horizon, _find_baseline_hazard_rows(model, client_file, study, scratch))
    return model


def _report_format(completion: Completion) -> None:
    notes = list(completion.omissions)
    if completion.is_detected:
        notes.append(f"detected how the table is written:\n{format_declaration(completion.source.declared)}")
    for note in notes:
        click.echo(escape_invisible(note), err=True)


def _is_own_data(table: Path | str, client_file: Path | None, study: str | None) -> bool:
    """Return whether a table is the client's `data` for the study, or a file in that folder."""
    if client_file is None:
        return False
    try:
        data = read_client_for(client_file, study).data
    except ConsentRefused:  # the study's table is no longer offered
        return False
    if isinstance(table, str):  # a bucket's URL
        return table.rstrip("/") == data.rstrip("/")
    own_path = client_file.resolve().parent / data
    return bool(data) and table.resolve().is_relative_to(own_path.resolve())


def _suggest_remedy(model: TableModel) -> str:
    """Return the advice for a column that is mostly out of range or unreadable."""
    remedy = "Convert the column"
    if model.table.version > 1:  # a schema of version 1 does not apply a [file] section
        remedy += _DECLARATION_ADVICE
    return remedy


def _adapt_to_site(model: TableModel, client_file: Path) -> TableModel:
    """Return the model with the site's effect and ranges, and with the site's copy of the encoder if it has one."""
    client = read_client(client_file)
    model = replace(model.at_site(client.id), own_ranges=measure_own_ranges(model, client_file))
    if model.table.encoder is not None and client.encoder:
        return model.with_encoder(client_file.resolve().parent / client.encoder)
    return model


def _find_baseline_hazard_rows(model: TableModel, client: Path | None, study: str | None, scratch: Path) -> str | None:
    """Return the source of the client's rows if a Cox model needs them for its baseline hazard, and otherwise None."""
    if client is None or not model.needs_own_rows:
        return None
    return client_source(client.resolve().parent, read_client_for(client, study), scratch / "own")


def _list_tables(table: Path | str, client_file: Path | None) -> list[Path]:
    """Return the table to score, and all tables of the site."""
    if client_file is None:
        return [Path(table)]
    own_tables = read_client(client_file).list_tables().values()
    return [Path(table), *(client_file.resolve().parent / own.data for own in own_tables if own.data)]


def _open_source(table: Path | str, client: Path | None, study: str | None, scratch: Path) -> Source:
    """Return the table to score as a local source, with the `[file]` section of `client` if one is given."""
    settings = read_client_for(client, study) if client else None
    if isinstance(table, str):  # a bucket's URL
        identities = settings.identity if settings else ()
        table = Path(data_source(Path(), table, scratch / "copies", identities))
    file_format = settings.file if settings else None
    return Source.of(_seekable(table, scratch), file_format)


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
        if is_terminal:
            escaped_lines = (escape_invisible(line.decode()) for line in file)
            stdout.writelines(line.encode() for line in escaped_lines)
        else:
            stdout.writelines(file)
    stdout.flush()


def _report(model: TableModel, check: InputCheck, out: Path | None) -> None:
    scored_rows = check.rows - check.blank_rows
    noun = "row" if scored_rows == 1 else "rows"
    headline = f"scored {scored_rows} {noun}"
    privacy = omit_repeated_unit(model.privacy)
    if out:
        headline += f" into {out}"
    else:
        privacy = privacy.replace(", ", "; ")  # with commas, the line could be mistaken for a row of the CSV output
    lines = [headline, f"privacy: {privacy}"]
    notices = list(model.notices)
    if check.site_column:
        lines.append(f"sites: from the column {check.site_column!r}")
        notices = [notice for notice in notices if notice.code not in AVERAGE_SITE_CODES]
    lines += [notice.line for notice in notices]
    lines += [Notice("unfamiliar-inputs", note).line for note in check.list_notes()]
    lines += [Notice("data-remark", summary).line for summary in check.summarise_usual()]
    click.echo(escape_invisible("\n".join(lines)), err=True)
