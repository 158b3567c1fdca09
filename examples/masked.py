"""Secure aggregation for a federation's folder: a key for each client, and a section in the settings."""

from pathlib import Path

from fedbucket.client.masking.private_key import new_key, public_line, read_key
from fedbucket.protocol.settings import read_client


def mask(federation: Path, colluding: int) -> None:
    """Have the clients of a federation.toml mask their updates.

    Here one person makes all keys. In a real federation each organisation makes its own, by `fedbucket keygen`.

    Args:
        colluding: as `secure_aggregation.colluding`.
    """
    settings = federation.read_text(encoding="utf-8")
    for client in sorted((federation.parent / "clients").glob("*.toml")):
        own = client.read_text(encoding="utf-8")
        client.write_text(_after(own, "[[agreement]]", f'key = "{client.stem}.key"'), encoding="utf-8")
        settings = _after(settings, f'id = "{client.stem}"', f'key = "{_public_key(client)}"')
    section = f"\n[secure_aggregation]\ncolluding = {colluding}\n"
    federation.write_text(settings + section, encoding="utf-8")


def _public_key(client: Path) -> str:
    """Return the public half of a client's key. It is made once: a run goes on with the settings that it began with."""
    file = client.with_suffix(".key")
    if not file.exists():
        file.touch(0o600)
        file.write_text(new_key()[0], encoding="utf-8")
    (agreement,) = read_client(client).agreement
    return public_line(read_key(agreement, client.parent, {}))


def _after(text: str, line: str, new: str) -> str:
    assert text.count(f"{line}\n") == 1, f"expected {line} once"
    return text.replace(f"{line}\n", f"{line}\n{new}\n")
