"""Which `[file]` section applies when a model is used."""

from pathlib import Path

from fedbucket.exchange.errors import SettingsError
from fedbucket.exchange.settings import Table, read_client
from fedbucket.tables.declaring import format_declaration


def list_unapplied(model: str, client: Path | None, table: Table) -> list[str]:
    """Return a warning if the user names a client.toml whose `[file]` section is not applied.

    Args:
        model: where the model is, which may be a client.toml.
        client: the value of `--client`.
    """
    named = client or Path(model)
    if (client and table.version > 1) or named.suffix != ".toml":
        return []
    try:
        declared = read_client(named).file
    except SettingsError:
        return []
    if declared is None or not format_declaration(declared):
        return []
    if table.version == 1:
        return [f"[file] of {named} is not applied: it needs `version = 2` in [table]"]
    return [f"[file] of {named} is not applied: pass it as --client if the rows are written as it declares"]
