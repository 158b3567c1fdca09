"""`fedbucket new --deployed`: the settings of a federation whose clients have sent their cards."""

import json
import tomllib
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings, check_identifier, validate
from fedbucket.studies.create import fill

_QUORUM = 2


def deployed_federation(path: Path, cards: Path) -> Path:
    """Write federation.toml in a new folder `path`, named for its last part, and return it.

    Args:
        cards: the folder of the clients' cards, each under the client's id: hospital-a.json. They make the roster, with
            every client's inbox.

    Raises:
        SettingsError: the folder exists, its name cannot be a federation's, or a card is none, or is another client's.
    """
    check_identifier(path.name)
    if path.exists():
        raise SettingsError(str(path), ["already exists; expected a new folder"])
    found = {card.stem: _inbox(card) for card in sorted(cards.glob("*.json"))}
    if not found:
        raise SettingsError(str(cards), ["expected the clients' cards, each under the client's id: hospital-a.json"])
    clients = "\n".join(_entry(client, inbox) for client, inbox in found.items())
    text = fill("federation.toml", name=path.name, quorum=str(min(_QUORUM, len(found))), clients=clients)
    validate(FederationSettings, tomllib.loads(text), str(cards))
    path.mkdir(parents=True)
    (path / "federation.toml").write_text(text, encoding="utf-8")
    return path / "federation.toml"


def _inbox(card: Path) -> str | None:
    """Return the bucket for a client's tickets; None where its card names none."""
    try:
        found: dict[str, Any] = json.loads(card.read_bytes())
        inbox, client = found["inbox"], found.get("client", card.stem)
        bucket = None if inbox is None else str(inbox["bucket"])
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        said = "expected a client's card, which `terraform output -json cards` prints in the client's folder"
        raise SettingsError(str(card), [said]) from error
    if client != card.stem:
        raise SettingsError(str(card), [f"is the card of {client}: rename the file to {client}.json"])
    return bucket


def _entry(client: str, inbox: str | None) -> str:
    lines = ["[[client]]", f"id = {json.dumps(client)}"]
    lines.append("examples = 100          # ask the client: its weight in the average; at least its rows to train on")
    return "\n".join([*lines, *([f"inbox = {json.dumps(inbox)}"] if inbox else []), ""])
