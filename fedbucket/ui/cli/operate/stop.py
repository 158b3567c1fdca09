"""`fedbucket stop`."""

import click

from fedbucket.reports.runs.lookup import parent_bucket
from fedbucket.studies.monitor.stopping import (
    describe_ending,
    describe_stop,
    describe_uncommitted,
    format_stop_question,
    stop_federation,
)
from fedbucket.ui.cli.naming import PARENT, STUDY, NamingCommand
from fedbucket.ui.cli.terminal import is_interactive, plain_errors


@click.command(name="stop", cls=NamingCommand)
@PARENT
@STUDY
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def command(parent: str, federation: str | None, yes: bool) -> None:
    """End a running study early.

    Sites send no new update. A round that already has all it needs is averaged, and any other is discarded. The last
    aggregated model becomes the final one. Budget that was spent stays spent, and a stopped study cannot be resumed.
    """
    if "://" not in parent:
        raise click.UsageError("--parent: expected the URL of a shared bucket; for a folder, file:///…")
    with plain_errors(after="rerun the command to complete the stop"):
        store, name = parent_bucket(parent, federation)
        ending = describe_ending(store, name)
        if ending is not None:
            click.echo(f"{name} has already ended: {ending}")
            return
        if not yes:
            if not is_interactive():
                raise click.UsageError("stopping cannot be undone: confirm it with --yes")
            question = format_stop_question(name)
            click.confirm(question, abort=True)
        access_error = stop_federation(store, name, parent)
        click.echo(f"{name}: stop requested. Sites send no new update.")
        if access_error:
            click.echo(describe_uncommitted(access_error), err=True)
        click.echo(f"{name}: {describe_stop(store, name)}")
