"""`fedbucket keygen`: generate a site's key pair for secure aggregation."""

from pathlib import Path

import click

from fedbucket.files import write_secret
from fedbucket.ui.cli.terminal import plain_errors


@click.command(name="keygen")
@click.argument("path", type=click.Path(path_type=Path))
def command(path: Path) -> None:
    """Generate a site's key for secure aggregation.

    The private key is written to PATH, a new file that only its owner can read. Set it as `key` in the [[agreement]].
    The public key is printed, for the site's entry in federation.toml. Use a key for one study and destroy it
    afterwards.
    """
    with plain_errors("secure"):
        from fedbucket.client.masking.private_key import new_key  # needs the extra "secure"

        private, public = new_key()
        try:
            write_secret(path, private)
        except FileExistsError as error:
            raise click.ClickException(
                f"{path} exists: a key is never overwritten or reused; choose another path"
            ) from error
        click.echo(f'key = "{public}"')
