"""Add secure aggregation to the settings files that `examples.prepare` writes, and create each client's masking key."""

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
    for client_file in sorted((federation.parent / "clients").glob("*.toml")):
        text = client_file.read_text(encoding="utf-8")
        text = _insert_after(text, "[[agreement]]", f'key = "{client_file.stem}.key"')
        client_file.write_text(text, encoding="utf-8")
        settings = _insert_after(settings, f'id = "{client_file.stem}"', f'key = "{_public_key(client_file)}"')
    section = f"\n[secure_aggregation]\ncolluding = {colluding}\n"
    federation.write_text(settings + section, encoding="utf-8")


def _public_key(client_file: Path) -> str:
    """Return a client's public key, and create its private key if there is none.

    An existing key is kept, because the public key is part of the settings, and a run resumes only if those are equal.
    """
    key_file = client_file.with_suffix(".key")
    if not key_file.exists():
        key_file.touch(0o600)
        private_key, _ = new_key()
        key_file.write_text(private_key, encoding="utf-8")
    (agreement,) = read_client(client_file).agreement
    return public_line(read_key(agreement, client_file.parent, environment={}))


def _insert_after(text: str, line: str, new: str) -> str:
    assert text.count(f"{line}\n") == 1, f"expected {line} once"
    return text.replace(f"{line}\n", f"{line}\n{new}\n")
