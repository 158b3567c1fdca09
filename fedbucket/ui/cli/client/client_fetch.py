"""`fedbucket client fetch`."""

import json
from functools import partial
from pathlib import Path

import click

from fedbucket.api.connect.connection import Connection
from fedbucket.api.connect.files import fetch_to_file
from fedbucket.protocol.endings import PAUSED
from fedbucket.protocol.visible import escape_invisible
from fedbucket.ui.cli.naming import STUDY
from fedbucket.ui.cli.terminal import FILE, plain_errors

_EXIT_FINISHED = 3  # not 0, so that `while fedbucket client fetch` ends with the study


@click.command(name="fetch")
@click.argument("client", type=FILE, default="client.toml")
@STUDY
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    default="global.safetensors",
    show_default=True,
    help="The file to write: a NumPy archive if it ends in .npz, otherwise safetensors.",
)
@click.option("--timeout", type=click.IntRange(0), metavar="SECONDS", help="The longest wait  [default: no limit]")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(client: Path, federation: str | None, out: Path, timeout: int | None, as_json: bool) -> None:
    """Wait for the next global model, and write it to a file.

    For a study with trainer = "external". CLIENT is a client.toml, by default the one in this folder. Train the model
    with your own code, and pass the result to `client submit`. While it waits, this command answers requests to unmask
    a sum, so run it again after every submission, including the last.

    Exits with 0 if a round is open, 3 if the study has finished and the file holds its final model, 75 if the wait
    timed out, and 1 after an error or a failed study.
    """
    with plain_errors():
        connection = Connection(client, federation, report=partial(click.echo, err=True))
        try:
            round_ = fetch_to_file(connection, out, timeout)
        except TimeoutError as error:
            click.echo(error, err=True)
            raise SystemExit(PAUSED) from None  # exit status 75
        is_finished = round_ is None
        if as_json:
            content = {
                "federation": connection.study,
                "round": None if round_ is None else round_.number,
                "file": str(out),
                "rounds": connection.settings.total_rounds,
                "finished": is_finished,
            }
            click.echo(json.dumps(content))
        elif round_ is None:
            click.echo(escape_invisible(f"{connection.study}: wrote the final model to {out}"))
        else:
            progress = f"round {round_.number + 1}/{round_.total}"
            click.echo(escape_invisible(f"{connection.study}: {progress}: wrote its model to {out}"))
        raise SystemExit(_EXIT_FINISHED if is_finished else 0)
