"""`fedbucket studies`."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from fedbucket.client.ledger.without_dp import describe_without_dp
from fedbucket.protocol.endings import FAILED
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.visible import visible
from fedbucket.studies.budget.balances import (
    Balance,
    FurtherStudies,
    count_further_studies,
)
from fedbucket.studies.budget.restoration import describe_missing_charges
from fedbucket.studies.members.member_access import open_member
from fedbucket.studies.monitor.overview import (
    Study,
    describe_rejections,
    list_bucket_studies,
    read_client_overview,
    read_without_dp,
)
from fedbucket.ui.cli.naming import NamingCommand
from fedbucket.ui.cli.terminal import plain_errors


@click.command(name="studies", cls=NamingCommand)
@click.argument("source", metavar="(CLIENT | --parent URL)")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(source: str, as_json: bool) -> None:
    """List federations and studies with their state and result.

    CLIENT is a client.toml, and URL a parent bucket. For a client, it adds its own decisions, its rejected
    updates, the privacy budget spent, reserved and left, how many more studies like the newest it allows, and any
    running federation that it cannot finish. Exits with 1 if a federation cannot be read.
    """
    if "://" not in source and not Path(source).is_file():
        raise click.UsageError(f"expected the URL of a parent bucket or a client.toml, got {source!r}")
    with plain_errors():
        studies, balances = (
            (list_bucket_studies(open_store(source)), []) if "://" in source else read_client_overview(Path(source))
        )
        member = None
        if balances and read_client(Path(source)).consortium:
            member = open_member(Path(source))
        further = [count_further_studies(member, balance) if member else None for balance in balances]
        warning = describe_missing_charges(member) if member else None
        without_dp = [] if "://" in source else read_without_dp(Path(source))
        if as_json:
            budgets = [
                balance.in_json | {"further_studies": more and asdict(more)}
                for balance, more in zip(balances, further, strict=True)
            ]
            found: dict[str, Any] = {
                "studies": [asdict(study) for study in studies],
                "budget": next(iter(budgets), None),
            }
            found |= {"other_budgets": budgets[1:], "warning": warning}
            click.echo(json.dumps(found if "://" in source else found | {"studies_without_dp": without_dp}, indent=2))
        else:
            click.echo("\n".join(_table(studies)) if studies else f"{source} has no federations")
            for balance, more in zip(balances, further, strict=True):
                click.echo("\n  ".join(_describe_budget(balance, more)))
            if without_dp and not balances:
                click.echo(describe_without_dp(without_dp))
            if warning:
                click.echo(f"warning: {warning}")
        if any(study.state == "unreadable" for study in studies):
            raise SystemExit(FAILED)


def _describe_budget(balance: Balance, more: FurtherStudies | None) -> Iterator[str]:
    yield f"budget of {balance.title}: {balance.describe_total()}"
    yield from balance.caveats
    yield f"left: {balance.describe_remainder()}"
    if more:
        yield str(more)


def _table(studies: Sequence[Study]) -> Iterator[str]:
    width = max(len("federation"), *(len(study.federation) for study in studies))
    decisions = [study.decision for study in studies if study.decision]
    if decisions:
        room = max(len(each) + 2 for each in ["your decision", *decisions])
    else:
        room = 0
    yield f"{'federation':<{width}}  {'state':<11}  {'rounds':<9}  {'your decision' * bool(room):<{room}}result"
    for study in studies:
        rounds = f"{study.round}/{study.rounds}" if study.rounds else "-"
        table = study.table and f"table {study.table}"
        notes = filter(
            None,
            [
                table,
                study.result,
                study.terms_warning,
                study.table_warning,
                study.budget_warning,
                *describe_rejections(study.rejected),
            ],
        )
        result = visible(" ".join("; ".join(notes).split()))
        row = f"{study.federation:<{width}}  {study.state:<11}  {rounds:<9}  {study.decision or '':<{room}}{result}"
        yield row.rstrip()
