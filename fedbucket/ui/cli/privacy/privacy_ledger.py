"""`fedbucket privacy ledger`."""

import json
from pathlib import Path
from typing import Any

import click

from fedbucket.client.consortium.budgets import ledger_for
from fedbucket.client.consortium.member import Member
from fedbucket.client.ledger.forecast import forecast
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.ledger.without_dp import describe_without_dp, list_without_dp
from fedbucket.client.private_state import require_state
from fedbucket.client.table_choice import select_table
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.privacy.guarantee import in_words
from fedbucket.protocol.settings import ClientSettings, FederationSettings, read_client, read_federation
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.protocol.stores import Store
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lookup import run_path
from fedbucket.studies.budget.balances import list_grants, list_ledger_tables, list_studies_without_dp, read_balance
from fedbucket.studies.budget.restoration import describe_missing_charges
from fedbucket.studies.check.agreed_settings import find_agreed_settings
from fedbucket.studies.members.member_access import open_member
from fedbucket.ui.cli.naming import study_option
from fedbucket.ui.cli.terminal import FILE, plain_errors


@click.command(name="ledger")
@click.argument("client", type=FILE)
@click.option("--run", "run", metavar="RUN", help="Read the client's ledger in this local run.")
@study_option(metavar="NAME|FILE", help="Forecast the spending of this study, or of this federation.toml.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(client: Path, run: str | None, federation: str | None, as_json: bool) -> None:
    """Show the privacy budget spent and remaining.

    CLIENT is a client.toml. Budget that approved studies have reserved, and ledgers of other units, are shown too, as
    are the studies without differential privacy, which no ε covers. With --study, also shows the ε after one more round
    of that federation and at its end.
    """
    with plain_errors():
        settings = read_client(client)
        if run:
            state = RunFolder(run_path(run, ["private"])).state(settings.id)
        else:
            state = require_state(client, settings)
        if run and not any(state.list(keys.ledger(settings.dataset))):
            click.echo(
                f"{run} has no privacy ledger for {settings.id}: it ran without differential privacy, or was simulated",
                err=as_json,
            )
            if as_json:
                click.echo(json.dumps({"client": settings.id, "dataset": settings.dataset, "charges": []}, indent=2))
            return
        member = open_member(client) if settings.consortium and not run else None
        grants = list_grants(member) if member else {}
        warning = describe_missing_charges(member) if member else None  # first: it also finds lost exact studies
        if member:
            without_dp = list_studies_without_dp(member)
        else:
            without_dp = list_without_dp(state, settings.dataset)
        if not grants and settings.budget is None and not any(state.list(keys.ledger(settings.dataset))):
            _echo_without_budget(settings, without_dp, as_json)
            return
        planned = _find_settings(client, settings, federation)
        if member is not None and grants:
            found, *others = _list_member_accounts(member, planned)
        else:
            found = _account(settings, state, planned, without_dp)
            others = []
        found["other_ledgers"] = others
        if warning:
            found["warning"] = warning
            click.echo(f"warning: {warning}", err=True)
        tables = map(_account_table, [found, *found["other_ledgers"]])
        click.echo(json.dumps(found, indent=2) if as_json else "\n".join(tables))


def _echo_without_budget(client: ClientSettings, without_dp: list[str], as_json: bool) -> None:
    if as_json:
        found = {"client": client.id, "dataset": client.dataset, "charges": [], "studies_without_dp": without_dp}
        click.echo(json.dumps(found, indent=2))
        return
    click.echo(f"data set {client.dataset!r} of {client.id} has no [budget], and so no privacy ledger")
    click.echo(f"  {describe_without_dp(without_dp) or 'no federation has used it'}")


def _find_settings(path: Path, client: ClientSettings, wanted: str | None) -> FederationSettings | None:
    """Return the settings to forecast. A file needs no agreement."""
    if wanted is None:
        return None
    if Path(wanted).is_file():
        return read_federation(Path(wanted))
    return find_agreed_settings(path, client, wanted)


def _list_member_accounts(member: Member, planned: FederationSettings | None) -> list[dict[str, Any]]:
    """Return the account of each ledger. That of the planned study's table comes first, with the forecast."""
    client = member.client.settings
    grants = list_grants(member)
    first = None
    if planned:
        first = ledger_for(select_table(client, planned), planned)
    accounts: list[dict[str, Any]] = []
    for dataset in sorted(grants, key=lambda name: name != first):
        payer = client.model_copy(update={"dataset": dataset, "budget": grants[dataset]})
        tables = list_ledger_tables(client, dataset, grants[dataset])
        account = _account(payer, member.state, None if accounts else planned, list_studies_without_dp(member, tables))
        accounts.append(account | {"tables": list(tables)})
    return accounts


def _account(
    settings: ClientSettings, state: Store, federation: FederationSettings | None, without_dp: list[str]
) -> dict[str, Any]:
    chain = Ledger(state, settings.dataset).chain()
    budget = settings.budget
    if budget is None:
        raise SettingsError(settings.id, ["budget: expected a [budget] section, which sets δ"])
    charges = list(chain.charges.values())
    balance = read_balance(state, settings.dataset, budget, without_dp)
    found: dict[str, Any] = {
        "client": settings.id,
        **balance.in_json,
        "charges": [charge.model_dump(mode="json") for charge in charges],
    }
    if federation is not None:
        planned = federation
        reserved = [charge for charge in chain.reserved_charges() if charge.settings_sha256 != planned.sha256]
        found |= forecast(settings.id, planned, chain.genesis, [*charges, *reserved], budget.delta)
    return found


def _account_table(found: dict[str, Any]) -> str:
    unit = in_words(found["unit"], found["adjacency"], found["delta"])
    rounds: dict[str, int] = {}
    for charge in found["charges"]:
        rounds[charge["federation"]] = rounds.get(charge["federation"], 0) + 1
    lines = [f"data set {found['dataset']!r} of {found['client']} ({unit})"]
    if set(found["tables"]) - {DEFAULT_TABLE}:
        lines.append(f"  tables: {', '.join(found['tables'])}")
    lines.append(f"  spent    ε = {found['epsilon_spent']:.4f} of {found['epsilon_budget']:g} granted")
    lines += _if_masks_fail(found, "epsilon_spent")
    lines += [f"           {count} round{'s' * (count > 1)} of {federation}" for federation, count in rounds.items()]
    reserved = found["reserved_rounds"]
    if reserved:
        lines.append(f"  reserved ε = {found['epsilon_with_reservations']:.4f}, including what is spent")
        lines += [f"           {count} round{'s' * (count > 1)} of {study}" for study, count in reserved.items()]
    after = found.get("epsilon_with_one_more_round")
    if after is not None:
        lines.append(f"  one more ε = {after:.4f}: {_verdict(after, found)}")
        lines += _if_masks_fail(found, "epsilon_with_one_more_round")
        left = found["rounds_left"]
        if left > 1:
            end = found["epsilon_with_all_rounds"]
            lines.append(f"  all {left:<4} ε = {end:.4f}: {_verdict(end, found)}")
            lines += _if_masks_fail(found, "epsilon_with_all_rounds")
    lines += [f"  note     {caveat}" for caveat in found["caveats"]]
    return "\n".join(lines)


def _if_masks_fail(found: dict[str, Any], figure: str) -> list[str]:
    """Return the line below an ε that rests on the noise of several clients."""
    alone = found[f"{figure}_if_masks_fail"]
    if alone is None:
        return []
    return [f"           ε = {alone:.4f} if secure aggregation fails"]


def _verdict(after: float, found: dict[str, Any]) -> str:
    if after <= found["epsilon_budget"]:
        return "within the budget"
    return "beyond the budget: the client would skip rounds"
