"""`fedbucket privacy restore`."""

from pathlib import Path

import click

from fedbucket.studies.budget.balances import read_balances
from fedbucket.studies.budget.restoration import ask_to_restore, find_uncharged, restore_charges
from fedbucket.studies.members.member_access import open_member
from fedbucket.ui.cli.consortium.deciding import APPROVER, confirm, name_approver
from fedbucket.ui.cli.terminal import FILE, is_interactive, plain_errors


@click.command(name="restore")
@click.argument("client", type=FILE)
@click.option("--yes", is_flag=True, help="Skip the confirmation.")
@APPROVER
def command(client: Path, yes: bool, approver: str | None) -> None:
    """Charge the studies that a restored ledger has lost.

    CLIENT is a member's client.toml. Its ledgers are compared with its own decisions and updates in the shared bucket.
    Each study with missing charges is charged its whole approved cost, even beyond the budget, and the member withdraws
    from it. With relayed = true, the site's cloud function makes the comparison.
    """
    with plain_errors(extra="secure", after="rerun the command to complete the restoration"):
        member = open_member(client)
        studies = find_uncharged(member)
        if studies:
            confirm(ask_to_restore(studies), "--yes", yes, is_interactive())
        else:
            # At a `relayed` member, only the cloud function can compare the ledger with the parent bucket.
            is_relayed = any(membership.relayed for membership in member.client.settings.consortium)
            caveat = ", as of the cloud function's last sweep" if is_relayed else ""
            click.echo(f"No missing charge was found{caveat}.")
        for study in studies:
            restore_charges(member, study, name_approver(approver))
            click.echo(f"{study.federation}: {study.approved_rounds} rounds are charged")
        for balance in read_balances(member):
            click.echo(f"budget of {balance.title}: {balance}")
