"""`fedbucket client submit`."""

from pathlib import Path

import click

from fedbucket.api.connect.connection import Connection
from fedbucket.api.connect.files import submit_file
from fedbucket.ui.cli.naming import STUDY
from fedbucket.ui.cli.terminal import FILE, plain_errors


@click.command(name="submit")
@click.argument("files", type=FILE, nargs=-1, required=True, metavar="[CLIENT] FILE")
@STUDY
@click.option(
    "--metric",
    "metrics",
    type=(str, float),
    multiple=True,
    metavar="NAME VALUE",
    help="A metric of the fetched model, if the study shares metrics. Repeatable.",
)
@click.option(
    "--skip-closed", is_flag=True, help="If the round has closed, warn and exit with 0, so that a loop continues."
)
def command(
    files: tuple[Path, ...],
    federation: str | None,
    metrics: tuple[tuple[str, float], ...] = (),
    skip_closed: bool = False,
) -> None:
    """Upload the weights that your own code has trained.

    CLIENT is a client.toml, by default the one in this folder. FILE is a safetensors or .npz file with the trained
    tensors of the model that `client fetch` wrote last. Its update is clipped, noised, charged and masked as agreed.
    Integer tensors and the file's metadata are not sent.

    A second submission to a round changes nothing. Exits with 1, without a charge, if the round has closed, or if FILE
    does not fit the model or is left over from an earlier round. A study that protects single examples takes no files.
    """
    *clients, weights = files
    if len(clients) > 1 or weights.suffix == ".toml":
        raise click.UsageError("expected one weight file, after the optional client.toml")
    client = clients[0] if clients else Path("client.toml")
    with plain_errors():
        connection = Connection(client, federation, report=click.echo)
        submit_file(connection, weights, dict(metrics) or None, skip_closed=skip_closed)
        if connection.settings.secure_aggregation is not None:
            click.echo("next: `fedbucket client fetch` helps to unmask the sum, so run it also after the last round")
