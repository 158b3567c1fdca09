"""Secure aggregation for a federation's folder: a key for each client, and a section in the settings."""

from pathlib import Path

from fedbucket.client.masking.private_key import new_key, public_line, read_key
from fedbucket.protocol.settings import read_client


def mask(federation: Path, colluding: int) -> None:
    """Turn on secure aggregation in a federation.toml and in its clients' settings.

    This creates all keys on one machine. In a real federation, each organisation runs `fedbucket keygen` itself.

    Args:
        colluding: the number of clients that may collude with the parent.
    """
    settings = federation.read_text(encoding="utf-8")
    for client in sorted((federation.parent / "clients").glob("*.toml")):
        text = client.read_text(encoding="utf-8")
        client.write_text(_insert_after(text, "[[agreement]]", f'key = "{client.stem}.key"'), encoding="utf-8")
        settings = _insert_after(settings, f'id = "{client.stem}"', f'key = "{_public_key(client)}"')
    section = f"\n[secure_aggregation]\ncolluding = {colluding}\n"
    federation.write_text(settings + section, encoding="utf-8")


def _public_key(client: Path) -> str:
    """Return a client's public key. An existing key is kept, because a run resumes only with the same settings."""
    file = client.with_suffix(".key")
    if not file.exists():
        file.touch(0o600)
        private_key, _ = new_key()
        file.write_text(private_key, encoding="utf-8")
    (agreement,) = read_client(client).agreement
    return public_line(read_key(agreement, client.parent, {}))


def _insert_after(text: str, line: str, new: str) -> str:
    assert text.count(f"{line}\n") == 1, f"expected {line} once"
    return text.replace(f"{line}\n", f"{line}\n{new}\n")
