"""`fedbucket privacy ledger`."""

import json
from pathlib import Path
from typing import Any

import click

from fedbucket.client.ledger.forecast import forecast
from fedbucket.client.ledger.ledger import Ledger, events_of, refuse_other_unit
from fedbucket.client.privacy.accounting import epsilon, epsilon_without_masks
from fedbucket.commands.terminal import FILE, plain_errors, private_state
from fedbucket.exchange import keys
from fedbucket.exchange.errors import SettingsError
from fedbucket.exchange.guarantee import in_words
from fedbucket.exchange.settings import ClientSettings, read_client, read_federation
from fedbucket.exchange.stores import Store
from fedbucket.runs.folder import RunFolder
from fedbucket.runs.lookup import run_path


@click.command(name="ledger")
@click.argument("client", type=FILE)
@click.option("--run", "run", metavar="RUN", help="Read the client's ledger in this local run.")
@click.option("--federation", type=FILE, help="Forecast the spending of this federation.toml.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(client: Path, run: str | None, federation: Path | None, as_json: bool) -> None:
    """Show the privacy budget spent and remaining.

    CLIENT is a client.toml. With --federation, also shows the ε after one more round of that federation and at its end.
    """
    with plain_errors():
        settings = read_client(client)
        state = RunFolder(run_path(run, ["private"])).state(settings.id) if run else private_state(client, settings)
        if run and not any(state.list(keys.ledger(settings.dataset))):
            click.echo(
                f"{run} has no privacy ledger for {settings.id}: it ran without differential privacy, or was simulated",
                err=as_json,
            )
            if as_json:
                click.echo(json.dumps({"client": settings.id, "dataset": settings.dataset, "charges": []}, indent=2))
            return
        found = _account(settings, state, federation)
        click.echo(json.dumps(found, indent=2) if as_json else _account_table(found))


def _account(settings: ClientSettings, state: Store, federation: Path | None) -> dict[str, Any]:
    genesis, charges, _ = Ledger(state, settings.dataset).read()
    if (budget := settings.budget) is None:
        raise SettingsError(settings.id, ["budget: expected a [budget] section, which sets δ"])
    refuse_other_unit(genesis, "the budget", budget)
    found: dict[str, Any] = {
        "client": settings.id,
        "dataset": genesis.dataset,
        "unit": genesis.unit,
        "adjacency": genesis.adjacency,
        "delta": budget.delta,
        "epsilon_spent": epsilon(events_of(charges), budget.delta),
        "epsilon_spent_if_masks_fail": epsilon_without_masks(events_of(charges), budget.delta),
        "epsilon_budget": budget.epsilon,
        "charges": [charge.model_dump(mode="json") for charge in charges],
    }
    if federation is not None:
        found |= forecast(settings.id, read_federation(federation), genesis, charges, budget.delta)
    return found


def _account_table(found: dict[str, Any]) -> str:
    unit = in_words(found["unit"], found["adjacency"], found["delta"])
    rounds: dict[str, int] = {}
    for charge in found["charges"]:
        rounds[charge["federation"]] = rounds.get(charge["federation"], 0) + 1
    lines = [f"data set {found['dataset']} of {found['client']} ({unit})"]
    lines.append(f"  spent    ε = {found['epsilon_spent']:.4f} of {found['epsilon_budget']:g} granted")
    lines += _if_masks_fail(found, "epsilon_spent")
    lines += [f"           {count} round{'s' * (count > 1)} of {federation}" for federation, count in rounds.items()]
    if (after := found.get("epsilon_with_one_more_round")) is not None:
        lines.append(f"  one more ε = {after:.4f}: {_verdict(after, found)}")
        lines += _if_masks_fail(found, "epsilon_with_one_more_round")
        if (left := found["rounds_left"]) > 1:
            end = found["epsilon_with_all_rounds"]
            lines.append(f"  all {left:<4} ε = {end:.4f}: {_verdict(end, found)}")
            lines += _if_masks_fail(found, "epsilon_with_all_rounds")
    return "\n".join(lines)


def _if_masks_fail(found: dict[str, Any], figure: str) -> list[str]:
    """Return the line below an ε that rests on the noise of several clients."""
    alone = found[f"{figure}_if_masks_fail"]
    return [] if alone is None else [f"           ε = {alone:.4f} if masks fail"]


def _verdict(after: float, found: dict[str, Any]) -> str:
    return "within the budget" if after <= found["epsilon_budget"] else "beyond the budget: the client would withdraw"
