"""`fedbucket new --deployed`: write the settings of a federation from its clients' Terraform cards.

A *card* is a JSON file from a site's `terraform output`. It names the site's *inbox*, the bucket for its tickets.
"""

import json
import tomllib
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings, check_identifier, validate
from fedbucket.studies.create import fill

_DEFAULT_QUORUM = 2


def deployed_federation(path: Path, cards: Path) -> Path:
    """Write federation.toml into the new folder `path`, and return that file. The federation gets the folder's name.

    Args:
        cards: a folder with one card per client, named after the client's id, such as hospital-a.json. The cards
            give the roster and each client's inbox.

    Raises:
        SettingsError: the folder exists, its name is invalid, or a card is invalid or has another client's name.
    """
    check_identifier(path.name)
    if path.exists():
        raise SettingsError(str(path), ["already exists; expected a new folder"])
    inboxes = {card.stem: _read_inbox(card) for card in sorted(cards.glob("*.json"))}
    if not inboxes:
        raise SettingsError(str(cards), ["expected the sites' cards, each named after its site: hospital-a.json"])
    clients = "\n".join(_format_entry(client, inbox) for client, inbox in inboxes.items())
    quorum = min(_DEFAULT_QUORUM, len(inboxes))
    text = fill("federation.toml", name=path.name, quorum=str(quorum), clients=clients)
    validate(FederationSettings, tomllib.loads(text), str(cards))
    path.mkdir(parents=True)
    (path / "federation.toml").write_text(text, encoding="utf-8")
    return path / "federation.toml"


def _read_inbox(card: Path) -> str | None:
    """Return the bucket for a client's tickets; None if its card names none."""
    try:
        fields: dict[str, Any] = json.loads(card.read_bytes())
        inbox = fields["inbox"]
        client = fields.get("client", card.stem)
        bucket = None if inbox is None else str(inbox["bucket"])
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        problem = "expected a site's card, which `terraform output -json cards` prints in the site's folder"
        raise SettingsError(str(card), [problem]) from error
    if client != card.stem:
        raise SettingsError(str(card), [f"is the card of {client}: rename the file to {client}.json"])
    return bucket


def _format_entry(client: str, inbox: str | None) -> str:
    lines = ["[[client]]", f"id = {json.dumps(client)}"]
    lines.append("examples = 100          # ask the site: its weight in the average; at least its rows to train on")
    if inbox:
        lines.append(f"inbox = {json.dumps(inbox)}")
    return "\n".join(lines) + "\n"
