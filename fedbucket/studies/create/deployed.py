"""`fedbucket new --deployed`: write the settings of a federation from its clients' Terraform cards.

A *card* is a JSON file from a site's `terraform output`. It names the site's *inbox*, the bucket for its tickets.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fedbucket.files import creating_folder
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.file_names import list_matching
from fedbucket.protocol.settings import check_identifier
from fedbucket.studies.create.builder import Outline, build_federation
from fedbucket.studies.create.methods import LOCAL_SGD, StudyOptions, choose_method
from fedbucket.studies.create.templates import PRIVATE_WITHOUT_TEMPLATE
from fedbucket.table_models.proposals.defaults import MIN_QUORUM

_PLACEHOLDER_EXAMPLES = 100


def deployed_federation(path: Path, cards: Path, options: StudyOptions, examples: Mapping[str, int]) -> Path:
    """Write federation.toml into the new folder `path`, and return that file. The federation gets the folder's name.

    Args:
        cards: a folder with one card per client, named after the client's id, such as hospital-a.json. The cards
            give the roster and each client's inbox.
        examples: the clients' numbers of examples. Without privacy per example, a placeholder stands in for one
            that is missing.

    Raises:
        SettingsError: the folder exists, its name is invalid, a card is invalid or has another client's name, or a
            number of examples is missing.
    """
    check_identifier(path.name)
    if path.exists():
        raise SettingsError(str(path), ["already exists; expected a new folder"])
    inboxes = {card.stem: _read_inbox(card) for card in list_matching(cards, "*.json")}
    if not inboxes:
        raise SettingsError(str(cards), ["expected the sites' cards, each named after its site: hospital-a.json"])
    for client in inboxes:
        check_identifier(client)
    unknown = sorted(examples.keys() - inboxes.keys())
    if unknown:
        raise SettingsError("--client", [f"expected a site with a card in {cards}, got {unknown[0]!r}"])
    if options.epsilon is not None and options.unit != "client":
        _require_sizes([client for client in inboxes if client not in examples])
    examples = dict.fromkeys(inboxes, _PLACEHOLDER_EXAMPLES) | dict(examples)
    method = choose_method(options, LOCAL_SGD, PRIVATE_WITHOUT_TEMPLATE)
    outline = Outline(path.name, examples, method, quorum=min(MIN_QUORUM, len(inboxes)), inboxes=inboxes)
    text, _ = build_federation(outline, options)
    with creating_folder(path) as draft:
        (draft / "federation.toml").write_text(text, encoding="utf-8")
    return path / "federation.toml"


def _require_sizes(clients_without_size: Sequence[str]) -> None:
    if not clients_without_size:
        return
    flags = " ".join(f"--client {client}=EXAMPLES" for client in clients_without_size)
    reason = "with differential privacy, a site refuses to train on more examples than the study declares"
    raise SettingsError("--client", [f"is missing: {reason}. Add {flags}, each rounded up"])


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
