"""`fedbucket privacy ledger`."""

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click

from fedbucket.client.consortium.budgets import ledger_for
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.uncharged import list_exempt
from fedbucket.client.ledger.forecast import forecast
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.ledger.without_dp import describe_without_dp, list_without_dp
from fedbucket.client.private_state import require_state
from fedbucket.client.table_choice import select_table
from fedbucket.protocol import keys
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.guarantee import format_guarantee
from fedbucket.protocol.settings import ClientSettings, FederationSettings, read_client, read_federation
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.protocol.stores import Store
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lookup import run_path
from fedbucket.studies.budget.balances import list_grants, list_ledger_tables, list_studies_without_dp, read_balance
from fedbucket.studies.budget.budget_text import format_left
from fedbucket.studies.budget.restoration import describe_missing_charges
from fedbucket.studies.check.agreed_settings import find_agreed_settings
from fedbucket.studies.members.member_access import open_member
from fedbucket.ui.cli.brief import echo_notice
from fedbucket.ui.cli.naming import study_option
from fedbucket.ui.cli.terminal import FILE, plain_errors


@click.command(name="ledger")
@click.argument("client", type=FILE)
@click.option("--run", "run", metavar="RUN", help="Read the site's ledger in this local run.")
@study_option(metavar="NAME|FILE", help="Forecast the spending of this study, or of this federation.toml.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(client: Path, run: str | None, federation: str | None, as_json: bool) -> None:
    """Show the privacy budget spent and remaining.

    CLIENT is a client.toml. Budget that approved studies have reserved, and ledgers of other units, are shown too, as
    are the studies without differential privacy, which no ε covers. With --study, also shows the ε after one more round
    of that study and at its end.
    """
    with plain_errors():
        settings = read_client(client)
        if run:
            # Only a run with the subfolder `private`, which holds the sites' private state, can have ledgers.
            state = RunFolder(run_path(run, markers=["private"])).state(settings.id)
        else:
            state = require_state(client, settings)
        if run and not any(state.list(keys.ledger(settings.dataset))):
            click.echo(
                f"{run} has no privacy ledger for {settings.id}: it ran without differential privacy, or was simulated",
                err=as_json,  # with --json, standard output must hold only JSON
            )
            if as_json:
                click.echo(json.dumps({"client": settings.id, "dataset": settings.dataset, "charges": []}, indent=2))
            return

        member = open_member(client) if settings.consortium and not run else None
        budget_by_ledger = list_grants(member) if member else {}
        warning = None
        if member:
            # This check also restores lost records of studies without DP, so it must precede their listing.
            warning = describe_missing_charges(member)
            without_dp = list_studies_without_dp(member)
        else:
            without_dp = list_without_dp(state, settings.dataset)
        has_budget = bool(budget_by_ledger) or settings.budget is not None
        has_budget_or_ledger = has_budget or any(state.list(keys.ledger(settings.dataset)))
        if not has_budget_or_ledger:
            _echo_without_budget(settings, without_dp, warning, as_json=as_json)
            return

        planned = _find_settings(client, settings, federation)
        if member is not None and budget_by_ledger:
            ledgers = _summarize_member_ledgers(member, planned)
        else:
            ledgers = [_summarize_ledger(settings, state, planned, without_dp, settings)]
        exempt = list_exempt(member.client, member.approvals) if member else []
        _echo_ledgers(ledgers, exempt, warning, as_json=as_json)


def _echo_ledgers(ledgers: list[dict[str, Any]], exempt: list[str], warning: str | None, *, as_json: bool) -> None:
    content = ledgers[0] | {"other_ledgers": ledgers[1:], "studies_of_other_persons": exempt}
    if warning:
        content["warning"] = warning
        echo_notice(Notice("missing-charges", warning))
    if as_json:
        click.echo(json.dumps(content, indent=2))
        return
    click.echo("\n".join(_describe_ledger(ledger) for ledger in ledgers))
    if exempt:
        click.echo(f"not charged, because they used other persons' data: {', '.join(exempt)}")


def _echo_without_budget(client: ClientSettings, without_dp: list[str], warning: str | None, *, as_json: bool) -> None:
    content = {"client": client.id, "dataset": client.dataset, "charges": [], "studies_without_dp": without_dp}
    if warning:
        content["warning"] = warning
        echo_notice(Notice("missing-charges", warning))
    if as_json:
        click.echo(json.dumps(content, indent=2))
        return
    click.echo(f"data set {client.dataset!r} of {client.id} has no [budget], and so no privacy ledger")
    if without_dp:
        click.echo(f"  {describe_without_dp(without_dp)}")
    elif not warning:
        click.echo("  no study has used it")


def _find_settings(path: Path, client: ClientSettings, name_or_file: str | None) -> FederationSettings | None:
    """Return the settings to forecast. Settings from a file need no agreement in client.toml."""
    if name_or_file is None:
        return None
    if Path(name_or_file).is_file():
        return read_federation(Path(name_or_file))
    return find_agreed_settings(path, client, name_or_file)


def _summarize_member_ledgers(member: Member, planned: FederationSettings | None) -> list[dict[str, Any]]:
    """Return a summary of each ledger. The ledger that would pay for `planned` comes first, and has the forecast."""
    client = member.client.settings
    budget_by_ledger = list_grants(member)
    paying_ledger = None
    if planned:
        paying_ledger = ledger_for(select_table(client, planned), planned)
        if planned.guarantee and paying_ledger not in budget_by_ledger:
            problem = f"budget: {planned.name} would be charged to the ledger {paying_ledger!r}, which has no budget"
            raise SettingsError(client.id, [f"{problem}. `fedbucket approve --show` reviews the study"])

    datasets = list(budget_by_ledger)
    if paying_ledger is not None and paying_ledger in datasets:
        other_ledgers = [dataset for dataset in datasets if dataset != paying_ledger]
        datasets = [paying_ledger, *other_ledgers]
    forecast_dataset = datasets[0]  # the paying ledger, if there is one

    summaries: list[dict[str, Any]] = []
    for dataset in datasets:
        ledger_settings = client.model_copy(update={"dataset": dataset, "budget": budget_by_ledger[dataset]})
        tables = list_ledger_tables(client, dataset, budget_by_ledger[dataset])
        without_dp = list_studies_without_dp(member, tables)
        study_to_forecast = planned if dataset == forecast_dataset else None
        summary = _summarize_ledger(ledger_settings, member.state, study_to_forecast, without_dp, client)
        summaries.append(summary | {"tables": list(tables)})
    return summaries


def _summarize_ledger(
    settings: ClientSettings,
    state: Store,
    federation: FederationSettings | None,
    without_dp: list[str],
    declared: ClientSettings,
) -> dict[str, Any]:
    """Return a ledger's balance and charges as JSON fields, with a forecast for `federation` if that is given.

    Args:
        settings: the client's settings with this ledger's name and budget.
        declared: the settings as client.toml has them.
    """
    chain = Ledger(state, settings.dataset).chain()
    budget = settings.budget
    if budget is None:
        raise SettingsError(settings.id, ["budget: expected a [budget] section, which sets δ"])
    charges = list(chain.charges.values())
    balance = read_balance(state, settings.dataset, budget, without_dp, client=declared)
    summary: dict[str, Any] = {
        "client": settings.id,
        **balance.in_json,
        "charges": [charge.model_dump(mode="json") for charge in charges],
    }
    if federation is not None:
        # Approving a study reserves the cost of its rounds. The forecast adds this study's rounds itself, so its
        # reservation is left out, or they would count twice.
        reserved = [charge for charge in chain.reserved_charges() if charge.settings_sha256 != federation.sha256]
        # `genesis` is the ledger's first entry, which states the unit that the ledger protects.
        summary |= forecast(settings.id, federation, chain.genesis, [*charges, *reserved], budget.delta)
    return summary


def _describe_ledger(ledger: dict[str, Any]) -> str:
    """Return the result of `_summarize_ledger` as text."""
    guarantee_terms = format_guarantee(ledger["unit"], ledger["adjacency"], ledger["delta"])
    charged_rounds = Counter(charge["federation"] for charge in ledger["charges"])
    lines = [f"data set {ledger['dataset']!r} of {ledger['client']} ({guarantee_terms})"]
    if any(table != DEFAULT_TABLE for table in ledger["tables"]):
        lines.append(f"  tables: {', '.join(ledger['tables'])}")
    lines.append(f"  spent    ε = {ledger['epsilon_spent']:.4f} of {ledger['epsilon_budget']:g} granted")
    lines += _describe_fallback_epsilon(ledger, "epsilon_spent")
    lines += _describe_rounds(charged_rounds)

    reserved = ledger["reserved_rounds"]
    if reserved:
        lines.append(f"  reserved ε = {ledger['epsilon_with_reservations']:.4f}, including what is spent")
        lines += _describe_rounds(reserved)
    committed_share = ledger["share_with_reservations"]  # spent or reserved; `format_left` prints the remainder
    if committed_share:
        lines.append(f"  left     {format_left(committed_share)} of the budget (shares add up, and ε values do not)")

    next_epsilon = ledger.get("epsilon_with_one_more_round")
    if next_epsilon is not None:
        lines.append(f"  one more ε = {next_epsilon:.4f}: {_compare_with_budget(next_epsilon, ledger)}")
        lines += _describe_fallback_epsilon(ledger, "epsilon_with_one_more_round")
        rounds_left = ledger["rounds_left"]
        if rounds_left > 1:
            final_epsilon = ledger["epsilon_with_all_rounds"]
            lines.append(
                f"  all {rounds_left:<4} ε = {final_epsilon:.4f}: {_compare_with_budget(final_epsilon, ledger)}"
            )
            lines += _describe_fallback_epsilon(ledger, "epsilon_with_all_rounds")
    lines += [f"  note     {caveat}" for caveat in ledger["caveats"]]
    return "\n".join(lines)


def _describe_rounds(rounds_by_study: Mapping[str, int]) -> Iterator[str]:
    for study, rounds in rounds_by_study.items():
        noun = "rounds" if rounds > 1 else "round"
        yield f"           {rounds} {noun} of {study}"


def _describe_fallback_epsilon(ledger: dict[str, Any], figure: str) -> list[str]:
    """Return a line with the ε that holds if secure aggregation fails; no line if the sites do not share the noise.

    Args:
        figure: the key in `ledger` of the corresponding ordinary ε, such as "epsilon_spent".
    """
    fallback_epsilon = ledger[f"{figure}_if_masks_fail"]
    if fallback_epsilon is None:
        return []
    return [f"           ε = {fallback_epsilon:.4f} if secure aggregation fails"]


def _compare_with_budget(epsilon: float, ledger: dict[str, Any]) -> str:
    if epsilon <= ledger["epsilon_budget"]:
        return "within the budget"
    return "beyond the budget: the site would skip rounds"
