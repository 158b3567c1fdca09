"""`fedbucket doctor`."""

import json
from collections.abc import Sequence
from pathlib import Path

import click

from fedbucket.deployment.cloud.doctor import diagnose
from fedbucket.protocol.probing import Finding
from fedbucket.ui.cli.terminal import FILE, plain_errors

_PERIOD = 660  # seconds: the modules fire the timer every ten minutes, and an answer takes some
_VERDICTS = {True: "ok", False: "WRONG", None: "?"}


@click.command(name="doctor")
@click.argument("settings", type=FILE, metavar="SETTINGS", required=False)
@click.option("--here", is_flag=True, help="Check this machine, if it takes part without cloud functions.")
@click.option(
    "--wait", type=click.IntRange(min=1), default=_PERIOD, show_default=True, help="Seconds to wait for the functions."
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(settings: Path | None, here: bool, wait: int, as_json: bool) -> None:
    """Diagnose a deployment.

    SETTINGS are those of a parent's or a client's functions: `terraform output -raw settings > deployed.toml`. The
    functions are probed through their buckets. They test the permissions that they need and those that they must not
    have, conditional writes, and a client's training data and masking key. Only small objects named `probe-…` are left
    behind. Exits with 1 if a check fails.
    """
    with plain_errors():
        findings = diagnose(settings, here=here, wait=wait, announce=lambda text: click.echo(text, err=True))
        click.echo(json.dumps([each.model_dump() for each in findings], indent=2) if as_json else _table(findings))
        if any(each.sound is False for each in findings):
            raise SystemExit(1)


def _table(found: Sequence[Finding]) -> str:
    """Return a line for each thing that was tried, below it what to do, and the verdict last."""
    width = max(len(each.check) for each in found)
    lines = []
    for each in found:
        lines.append(f"{_VERDICTS[each.sound]:<5}  {each.check:<{width}}  {each.came}")
        if each.todo:
            lines.append(f"       → {each.todo}")
    wrong = sum(each.sound is False for each in found)
    unseen = sum(each.sound is None for each in found)
    tail = f", {unseen} not checked" if unseen else ""
    return "\n".join([*lines, f"{wrong} of {len(found)} checks failed{tail}"])
