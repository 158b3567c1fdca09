"""`fedbucket withdraw`."""

from pathlib import Path

import click

from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.protocol.visible import escape_invisible
from fedbucket.studies.approve.decisions import is_known_to_be_over, select_study_to_leave
from fedbucket.studies.approve.questions import ask_to_withdraw
from fedbucket.studies.members.member_access import describe_relay, open_member, relay_decision
from fedbucket.ui.cli.consortium.deciding import APPROVER, confirm, name_approver
from fedbucket.ui.cli.naming import STUDY_ARGUMENT, NamingCommand
from fedbucket.ui.cli.terminal import FILE, is_interactive, plain_errors


@click.command(name="withdraw", cls=NamingCommand)
@click.argument("client", type=FILE)
@STUDY_ARGUMENT
@click.option("--yes", is_flag=True, help="Skip the confirmation.")
@APPROVER
def command(client: Path, study: str | None, yes: bool, approver: str | None) -> None:
    """Leave a study that you approved.

    CLIENT is a member's client.toml. The study defaults to the only approved one that has not ended. No further round
    is charged, the reservation is freed and the masking key is deleted. Updates that were sent stay in the model and
    stay charged. A study that loses its quorum ends. A withdrawal cannot be undone.
    """
    with plain_errors(extra="secure", after="rerun the command to complete the withdrawal"):
        member = open_member(client)
        name = select_study_to_leave(member, study, str(client))
        if is_known_to_be_over(member, name):
            click.echo(f"{name} has already ended: there is nothing to withdraw from")
            return
        confirm(ask_to_withdraw(member, name), "--yes", yes, is_interactive())
        record_withdrawal(member, name, name_approver(approver))
        click.echo(f"{member.id} has withdrawn from {name}: no further round is charged, and its reservation is free.")
        pending_reason = relay_decision(client, member, name)  # None if the coordinator has been told
        click.echo(escape_invisible(describe_relay(pending_reason)))
