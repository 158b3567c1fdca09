"""`fedbucket privacy restore`."""

from pathlib import Path

import click

from fedbucket.studies.budget.balances import read_balances
from fedbucket.studies.budget.restoration import (
    ask_about_persons,
    ask_to_restore,
    find_uncharged,
    record_other_persons,
    restore_charges,
    select_other_persons,
)
from fedbucket.studies.members.member_access import open_member
from fedbucket.ui.cli.consortium.deciding import APPROVER, confirm, name_approver
from fedbucket.ui.cli.terminal import FILE, is_interactive, plain_errors


@click.command(name="restore")
@click.argument("client", type=FILE)
@click.option(
    "--other-persons",
    multiple=True,
    metavar="STUDY",
    help="Confirm that this study used none of the site's present persons, and do not charge it.",
)
@click.option("--yes", is_flag=True, help="Skip the confirmation.")
@APPROVER
def command(client: Path, yes: bool, approver: str | None, other_persons: tuple[str, ...] = ()) -> None:
    """Charge the studies that a restored ledger has lost.

    CLIENT is a member's client.toml. Its ledgers are compared with its own decisions and updates in the shared bucket.
    Each study with missing charges is charged its whole approved cost, even beyond the budget, and the member withdraws
    from it. With relayed = true, the site's cloud function makes the comparison.

    A member that has lost its machine and joined again is charged for every private study that started with it.
    """
    with plain_errors(extra="secure", after="rerun the command to complete the restoration"):
        member = open_member(client)
        uncharged = find_uncharged(member)
        exempt = select_other_persons(member, uncharged, other_persons)
        studies = [study for study in uncharged if study.federation not in exempt]
        if exempt:
            confirm(ask_about_persons(exempt), "--yes", yes, is_interactive())
        if studies:
            confirm(ask_to_restore(studies), "--yes", yes, is_interactive())
        if not uncharged:
            # At a `relayed` member, only the cloud function can compare the ledger with the parent bucket.
            is_relayed = any(membership.relayed for membership in member.client.settings.consortium)
            caveat = ", as of the cloud function's last sweep" if is_relayed else ""
            click.echo(f"No missing charge was found{caveat}.")
        for name in exempt:
            record_other_persons(member, name, name_approver(approver))
            click.echo(f"{name}: not charged, because it used other persons' data")
        for study in studies:
            restore_charges(member, study, name_approver(approver))
            click.echo(f"{study.federation}: {study.approved_rounds} rounds are charged")
        for balance in read_balances(member):
            click.echo(f"budget of {balance.title}: {balance}")
