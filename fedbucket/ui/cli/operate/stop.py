"""`fedbucket stop`."""

import click

from fedbucket.reports.runs.lookup import parent_bucket
from fedbucket.studies.monitor.stopping import describe_ending, format_stop_question, stop_federation
from fedbucket.ui.cli.naming import PARENT, STUDY, NamingCommand
from fedbucket.ui.cli.terminal import is_interactive, plain_errors

_STOP_PENDING_MESSAGE = (
    "The aggregator commits the final model at its next sweep. It first completes any round that was already closing. "
    "`fedbucket status` shows when the study has ended."
)


@click.command(name="stop", cls=NamingCommand)
@PARENT
@STUDY
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def command(parent: str, federation: str | None, yes: bool) -> None:
    """End a running study early.

    Sites send no new update, the open round is discarded, and the last aggregated model becomes the final one. A round
    that has already closed is completed first. Budget that was spent stays spent, and a stopped study cannot be
    resumed.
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
            click.echo(f"The final model could not be committed from here: {access_error}", err=True)
        ending = describe_ending(store, name)
        click.echo(f"{name}: {ending}" if ending else _STOP_PENDING_MESSAGE)
