"""`fedbucket settings`."""

from collections.abc import Iterator
from pathlib import Path

import click

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail, format_promised_epsilon
from fedbucket.protocol.settings import FederationSettings, read_federation
from fedbucket.reports.runs.stored_settings import read_stored_settings
from fedbucket.ui.cli.terminal import FEDERATION_FILE, plain_errors

_FINGERPRINT_DIGITS = 30
_GROUP_DIGITS = 5


@click.command(name="settings")
@click.argument("federation", type=FEDERATION_FILE)
@click.option(
    "--fingerprints", is_flag=True, help="Print fingerprints of the settings and keys, to compare out of band."
)
def command(federation: Path, fingerprints: bool) -> None:
    """Print the full settings and their SHA-256.

    FEDERATION is a federation.toml. The output is what the coordinator publishes, with all defaults filled in. The
    SHA-256, which sites pin as settings_sha256 in client.toml, goes to standard error. So does the ε that holds if
    secure aggregation fails.

    For a study that has started, give its federation.json instead. A later version can fill in other defaults.
    """
    with plain_errors():
        is_stored = federation.suffix == ".json"
        settings = read_stored_settings(federation) if is_stored else read_federation(federation)
        if fingerprints:
            click.echo("\n".join(_list_fingerprints(settings)))
            return
        click.echo(settings.to_bytes(), nl=False)
        if epsilon_if_masks_fail(settings) is not None:
            click.echo(f"privacy: {format_promised_epsilon(settings)}", err=True)
        click.echo(settings.sha256, err=True)


def _list_fingerprints(settings: FederationSettings) -> Iterator[str]:
    """Yield a line for the settings, and one for each client's key: 30 digits, to be read out on the telephone."""
    yield _format_fingerprint("settings", settings.sha256)
    for entry in settings.client:
        if entry.key is not None:
            yield _format_fingerprint(entry.id, entry.key)


def _format_fingerprint(name: str, text: str) -> str:
    digest = sha256(f"{name} {text}".encode())
    number = int(digest, 16) % 10**_FINGERPRINT_DIGITS
    digits = str(number).zfill(_FINGERPRINT_DIGITS)
    group_starts = range(0, len(digits), _GROUP_DIGITS)
    groups = [digits[start : start + _GROUP_DIGITS] for start in group_starts]
    return f"{name:<20} " + " ".join(groups)
