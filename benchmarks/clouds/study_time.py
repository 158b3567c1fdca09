"""The waiting time of a consortium's whole default study: `python -m benchmarks.study_time gcp`.

The real commands form a consortium, and start the private study that fedbucket proposes for a small model. The real
handlers then run it in virtual time, in which storage requests and events are delayed, and computing and cold starts
take no time. With `gcp` and `azure`, every party has functions. With `scripts`, the sites use `fedbucket.connect`.
"""

import os
import re
from collections.abc import Callable
from contextlib import chdir
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import click
import numpy as np
from click.testing import CliRunner

import fedbucket
from benchmarks.clouds.virtual_cloud import AzureHost, GoogleHost, VirtualCloud
from benchmarks.printing import publish
from fedbucket.aggregator.next_model import read_summary
from fedbucket.api.connect.gradient_probe import GradientProbe
from fedbucket.api.connect.gradients import take_step
from fedbucket.client.context import Client
from fedbucket.client.privacy.noise import system_uniforms
from fedbucket.deployment.runtime import client_side, parent_side
from fedbucket.deployment.runtime.client_side import deployed
from fedbucket.protocol import keys
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import exists
from fedbucket.protocol.triggers.dispatch import Side
from fedbucket.ui.cli import main as fedbucket_command

_STUDY = "network.study"
_ROWS = 64
_INPUTS = np.random.default_rng(0).normal(size=(_ROWS, 20))
_EXAMPLES = (_INPUTS, _INPUTS[:, 0])
_MAX_PARENT_INSTANCES = 19  # as in the Terraform module
_STALLED_ROUND = 300  # seconds


def measure(cloud: VirtualCloud, hosting: str, num_sites: int, rounds: int | None) -> dict[str, Any]:
    """Run the study, or its first `rounds`, in the current folder. No timer makes up for a step that was left out."""
    sites = [f"site{number}" for number in range(num_sites)]
    has_functions = hosting != "scripts"
    fingerprint = _form_consortium(sites, has_functions)
    open_parent = partial(parent_side.side, {"FEDBUCKET_PARENT": 'bucket = "gs://parent"'})
    _deploy(cloud, hosting, "parent", open_parent, min(2 * num_sites, _MAX_PARENT_INSTANCES))
    for site in sites if has_functions else ():
        _deploy(cloud, hosting, f"inbox-{site}", partial(_open_site, site), instances=2)

    proposal = _run(".", "start study/federation.toml --parent gs://parent --purpose Timing --yes")
    for site in sites:
        _run(site, f"approve client.toml --study study --yes --fingerprint {fingerprint}")
        if has_functions:
            cloud.clock.start(partial(_open_site(site).sweep, "timer"))  # relays the approval
        else:
            cloud.clock.start(partial(_run_script, site))
    forecast = re.findall(r"Duration\s+(.+)", proposal)[0]
    return {"hosting": hosting, "sites": num_sites, "forecast": forecast} | _time_rounds(cloud, rounds)


def _time_rounds(cloud: VirtualCloud, max_rounds: int | None) -> dict[str, float]:
    bucket = cloud.buckets["parent"]
    settings = read_settings(bucket, _STUDY)
    rounds = min(max_rounds or settings.total_rounds, settings.total_rounds)

    def await_model(number: int) -> None:
        is_published = partial(exists, bucket, str(keys.Model(_STUDY, number)))
        cloud.clock.run_until(is_published, limit=cloud.clock.now + _STALLED_ROUND)

    await_model(0)
    started_at = cloud.clock.now
    cloud.requests.clear()
    for round_ in range(rounds):
        await_model(round_ + 1)
        summary = read_summary(bucket, _STUDY, round_)
        if summary is None or len(summary.averaged) < len(settings.roster):  # such a round would look fast
            raise click.ClickException(f"round {round_} lacks a site's update")
    seconds = cloud.clock.now - started_at
    return {
        "rounds": rounds,
        "minutes": round(seconds / 60, 1),
        "seconds_per_round": round(seconds / rounds, 1),
        "shared_bucket_requests_per_round": round(cloud.requests["parent"] / rounds),
    }


def _form_consortium(sites: list[str], has_functions: bool) -> str:
    """Draft the study, admit the sites, and return the fingerprint of the member list."""
    weights = {"weight": np.zeros(_INPUTS.shape[1], np.float32)}
    fedbucket.new_from_model("study", weights, dict.fromkeys(sites, _ROWS), epsilon=4)
    _run(".", "invite study/federation.toml --parent gs://parent --name network --yes")
    for site in sites:
        Path(site).mkdir()
        join = f"join ../network.invitation.json --id {site} --data own --examples {_ROWS} --budget 10"
        if not has_functions:
            _run(site, join)
            continue
        buckets = f"--state gs://state-{site} --approvals gs://approvals-{site} --masking-keys gs://keys-{site}"
        _run(site, f"{join} {buckets} --new-ledger")
        file = Path(site, "client.toml")
        file.write_text(f'inbox = "gs://inbox-{site}"\n{file.read_text(encoding="utf-8")}', encoding="utf-8")
        _run(site, join)  # puts the inbox on the card
    cards = " ".join(f"{site}/{site}.card.json" for site in sites)
    return str(re.findall(r"fingerprint: (\S+)", _run(".", f"admit {cards} --parent gs://parent"))[0])


def _deploy(cloud: VirtualCloud, hosting: str, bucket: str, open_side: Callable[[], Side], instances: int) -> None:
    if hosting == "azure":
        app = "parent" if bucket == "parent" else "client"
        cloud.subscribers[bucket] = AzureHost(cloud.clock, open_side(), app).receive
    else:
        cloud.subscribers[bucket] = GoogleHost([open_side() for _ in range(instances)]).receive
    open_side().sweep("timer")  # sends the heartbeat from which `start` forecasts the duration


def _open_site(site: str) -> Side:
    """Return an instance of a site's functions. It takes a script's NumPy step, to keep the benchmark quick."""
    step = partial(take_step, gradients=_compute_gradients, examples=_EXAMPLES, like=None, batch_size=_ROWS)

    def deploy_with_step(*arguments: Any, **options: Any) -> Client:
        learn = partial(step, uniforms=system_uniforms, probe=GradientProbe())
        return replace(deployed(*arguments, **options), learn=learn, has_external_weights=True)

    folder = Path(site).absolute()
    environment = {"FEDBUCKET_CLIENT": (folder / "client.toml").read_text(encoding="utf-8")}
    with patch.object(client_side, "deployed", deploy_with_step):
        return client_side.side(environment, folder, folder / "data")


def _run_script(site: str) -> None:
    with fedbucket.connect(Path(site, "client.toml"), quiet=True) as client:
        for round_ in client.rounds():
            round_.submit_gradients(_compute_gradients, _EXAMPLES)


def _compute_gradients(weights: Any, batch: Any, _seeds: Any) -> dict[str, Any]:
    inputs, targets = batch
    residuals = inputs @ weights["weight"] - targets
    return {"weight": residuals[:, None] * inputs}


def _run(folder: str, command: str) -> str:
    with chdir(folder):
        result = CliRunner().invoke(fedbucket_command, command, catch_exceptions=False)
    if result.exit_code:
        raise click.ClickException(f"fedbucket {command} failed:\n{result.output}")
    return result.output


@click.command(help=__doc__, context_settings={"show_default": True})
@click.argument("hosting", type=click.Choice(["gcp", "azure", "scripts"]))
@click.option("--sites", type=click.IntRange(3), default=3)
@click.option("--rounds", type=click.IntRange(1), help="Stop after so many rounds.  [default: the whole study]")
@click.option("--delay", type=click.FloatRange(0), default=50.0, help="Milliseconds per request, ±20 %.")
@click.option("--event-delay", type=click.FloatRange(0), default=1000.0, help="Milliseconds per event, ±20 %.")
@click.option("--json", "out", type=click.Path(dir_okay=False, path_type=Path), help="Also write the result here.")
def main(*, hosting: str, sites: int, rounds: int | None, delay: float, event_delay: float, out: Path | None) -> None:
    cloud = VirtualCloud(delay / 1000, event_delay / 1000)
    with (
        TemporaryDirectory() as folder,
        chdir(folder),
        patch.dict(os.environ, XDG_STATE_HOME=folder),
        cloud.installed(),
    ):
        figures = measure(cloud, hosting, sites, rounds)
    publish(figures, out)


if __name__ == "__main__":
    main()
