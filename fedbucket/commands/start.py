"""`fedbucket start`."""

import secrets
from pathlib import Path

import click

from fedbucket.commands.terminal import FILE, TASK, is_interactive, plain_errors
from fedbucket.exchange.settings import FederationSettings, read_federation
from fedbucket.exchange.statement import privacy_statement
from fedbucket.exchange.stores import open_store
from fedbucket.exchange.stores.create_only import require_create_only
from fedbucket.operations import start as starting
from fedbucket.operations.disclosure import list_public_facts


@click.command(name="start")
@click.argument("federation", type=FILE)
@click.option("--parent", required=True, metavar="URL", help="The parent bucket.")
@click.option(
    "--task",
    type=TASK,
    help="Task module, or `table`, to run here for the initial weights. With --init, check those against it.",
)
@click.option("--init", type=FILE, help="Initial weights (safetensors or .npz).")
@click.option("--yes", is_flag=True, help="Publish a table's schema without asking.")
def command(federation: Path, parent: str, task: Path | None, init: Path | None, yes: bool = False) -> None:
    """Start a federation in a parent bucket.

    FEDERATION is a federation.toml. Prints the privacy guarantee and the expected noise, checks that the bucket
    supports conditional writes, and publishes the settings and global model 0, which opens the first round. Running it
    again changes nothing: a started federation is immutable.
    """
    with plain_errors():
        settings = read_federation(federation)
        model = _model(settings, task, init)
        if settings.guarantee is not None:
            click.echo(f"each client's data: {privacy_statement(settings)}")
        if sentence := starting.noise_of(settings, model):
            click.echo(sentence)
        if not starting.learned_without_noise(settings) and (facts := list_public_facts(settings)):
            click.echo("\n  ".join(["Every party will see the following, and ε does not cover it:", *facts]))
            if is_interactive() and not yes:
                click.confirm("Publish this?", abort=True)
        store = open_store(parent)
        require_create_only(store, f"{settings.name}/public/", secrets.token_hex(6))
        for key in starting.start(store, settings, model):
            click.echo(f"{store.url}/{key}")
        click.echo(f'\nclients pin, in client.toml:\nsettings_sha256 = "{settings.sha256}"')


def _model(settings: FederationSettings, task: Path | None, init: Path | None) -> bytes:
    if task is not None:
        return starting.first_model(task, settings, init)
    if init is None:
        raise click.UsageError(
            "pass --task for its initial weights, --init for given weights, or both to check the weights against the "
            "task"
        )
    model = starting.given_model(init, settings)
    click.echo(
        f"{init} was not checked against a task: to check that clients can train it, pass their task with --task"
    )
    return model
