"""`fedbucket settings`."""

from collections.abc import Iterator
from pathlib import Path

import click

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail, promise
from fedbucket.protocol.settings import FederationSettings, read_federation
from fedbucket.ui.cli.terminal import FILE, plain_errors


@click.command(name="settings")
@click.argument("federation", type=FILE)
@click.option(
    "--fingerprints", is_flag=True, help="Print fingerprints of the settings and keys, to compare out of band."
)
def command(federation: Path, fingerprints: bool) -> None:
    """Print the full settings and their SHA-256.

    FEDERATION is a federation.toml. The output is what the parent publishes, with all defaults filled in. The SHA-256,
    which clients pin as settings_sha256 in client.toml, goes to standard error, after the fallback ε if secure
    aggregation is on.
    """
    with plain_errors():
        found = read_federation(federation)
        if fingerprints:
            click.echo("\n".join(_fingerprints(found)))
            return
        click.echo(found.to_bytes(), nl=False)
        if epsilon_if_masks_fail(found) is not None:
            click.echo(f"privacy: {promise(found)}", err=True)
        click.echo(found.sha256, err=True)


def _fingerprints(settings: FederationSettings) -> Iterator[str]:
    """Yield a line for the settings, and one for each client's key: 30 digits, to be read out on the telephone."""
    for name, text in [("settings", settings.sha256), *((entry.id, entry.key) for entry in settings.client)]:
        if text is not None:
            digits = f"{int(sha256(f'{name} {text}'.encode()), 16) % 10**30:030}"
            yield f"{name:<20} " + " ".join(digits[start : start + 5] for start in range(0, 30, 5))
