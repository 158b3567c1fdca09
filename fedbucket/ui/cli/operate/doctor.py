"""`fedbucket doctor`."""

import json
from collections.abc import Sequence
from pathlib import Path

import click

from fedbucket.deployment.cloud.doctor import diagnose
from fedbucket.protocol.probing import Finding
from fedbucket.ui.cli.terminal import FEDERATION_FILE, plain_errors

_DEFAULT_WAIT = 660  # seconds: ten minutes until the functions' timer next runs, and one minute for their answer
_VERDICTS = {True: "ok", False: "WRONG", None: "?"}  # by `Finding.sound`: passed, failed, or not checked


@click.command(name="doctor")
@click.argument("settings", type=FEDERATION_FILE, metavar="SETTINGS", required=False)
@click.option("--here", is_flag=True, help="Check this machine, if it takes part without cloud functions.")
@click.option(
    "--wait",
    type=click.IntRange(min=1),
    default=_DEFAULT_WAIT,
    show_default=True,
    help="Seconds to wait for the functions.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(settings: Path | None, here: bool, wait: int, as_json: bool) -> None:
    """Diagnose a deployment.

    SETTINGS are those of a coordinator's or a site's functions: `terraform output -raw settings > deployed.toml`. The
    functions are probed through their buckets. They test the permissions that they need and those that they must not
    have, conditional writes, and a site's training data and masking key. Only small objects named `probe-…` are left
    behind. Exits with 1 if a check fails.
    """
    with plain_errors():
        findings = diagnose(settings, here=here, wait=wait, announce=lambda text: click.echo(text, err=True))
        if as_json:
            click.echo(json.dumps([finding.model_dump() for finding in findings], indent=2))
        else:
            click.echo(_format_findings(findings))
        if any(finding.sound is False for finding in findings):  # `sound`: the check passed; None if it was not run
            raise SystemExit(1)


def _format_findings(findings: Sequence[Finding]) -> str:
    """Return a line with each check's observation (`came`), its remedy (`todo`) below, and a count of failures."""
    width = max(len(finding.check) for finding in findings)
    lines = []
    for finding in findings:
        lines.append(f"{_VERDICTS[finding.sound]:<5}  {finding.check:<{width}}  {finding.came}")
        if finding.todo:
            lines.append(f"       → {finding.todo}")
    failed_count = sum(finding.sound is False for finding in findings)
    unchecked_count = sum(finding.sound is None for finding in findings)
    tail = f", {unchecked_count} not checked" if unchecked_count else ""
    return "\n".join([*lines, f"{failed_count} of {len(findings)} checks failed{tail}"])
