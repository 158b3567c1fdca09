"""The two files that people exchange to form a consortium: the parent's invitation and a member's card.

If the sender deploys in a cloud, either file also carries its *Terraform card*. That is an output of the sender's
Terraform configuration, with the cloud identities and buckets that the other party's Terraform needs to grant access.
"""

import codecs
import json
from pathlib import Path
from typing import Annotated, Literal, Self, TypeVar

from pydantic import Field, JsonValue

from fedbucket._version import __version__
from fedbucket.protocol import strict_json
from fedbucket.protocol.consortium.records import MemberEntry, Signature
from fedbucket.protocol.documents import Document, Message, sha256
from fedbucket.protocol.errors import InvalidDocument
from fedbucket.protocol.settings import Guarantee, Privacy, Table
from fedbucket.protocol.settings.fields import ConsortiumName, Sha256, StoreUrl

Endpoint = Annotated[str, Field(pattern=r"^https?://[A-Za-z0-9._~:/\[\]-]+$")]  # no user, password or query
Region = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]+$")]
_Document = TypeVar("_Document", bound=Document)

_LARGEST_FILE = 2**24  # bytes; a schema of a thousand columns has less than 2**20


class Invitation(Message):
    """The file that `fedbucket invite` writes. It holds no secret, and commits nobody to a study.

    Attributes:
        id: the consortium's random id, as in its member lists.
        endpoint, region: the address of the parent bucket, if it is in an S3-compatible store.
        table, privacy: draft study settings, with which a client checks its data and chooses the unit of its budget.
        cloud: the parent's Terraform card.
        checksum: the SHA-256 of all other fields. It detects damage, not forgery.
    """

    format: Literal["fedbucket/1 invitation"] = "fedbucket/1 invitation"
    consortium: ConsortiumName
    id: Sha256
    parent: StoreUrl
    endpoint: Endpoint | None = None
    region: Region | None = None
    table: Table | None = None
    privacy: Privacy | None = None
    cloud: dict[str, JsonValue] | None = None
    checksum: Sha256 = "0" * 64  # a placeholder until `with_checksum` is called

    @property
    def guarantee(self) -> Guarantee | None:
        """The draft's privacy guarantee; None if it has none."""
        if isinstance(self.privacy, Guarantee):
            return self.privacy
        return None

    def with_checksum(self) -> Self:
        """Return the invitation with the checksum of its content."""
        checksum = sha256(canonical_json_bytes(self.to_bytes(), "checksum"))
        return self.model_copy(update={"checksum": checksum})


class Card(Message):
    """The file that `fedbucket join` writes for the parent. It holds no secret.

    Attributes:
        id: the consortium's id, from the invitation.
        cloud: the member's Terraform card.
        signature: covers all other fields, and shows that the sender holds `member.signing_key`.
    """

    format: Literal["fedbucket/1 card"] = "fedbucket/1 card"
    consortium: ConsortiumName
    id: Sha256
    member: MemberEntry
    cloud: dict[str, JsonValue] | None = None
    signature: Signature = "0" * 128  # a placeholder until the card is signed


def canonical_json_bytes(data: bytes, seal: str) -> bytes:
    """Return the canonical encoding of a JSON object, for a checksum or a signature.

    Args:
        seal: the name of the field that holds the checksum or signature itself. That field is left out.
    """
    content = {name: value for name, value in json.loads(data).items() if name != seal}
    return json.dumps(content, sort_keys=True, separators=(",", ":")).encode()


def read_invitation(path: Path) -> Invitation:
    """Return the invitation in a file; raises InvalidDocument if it is damaged or another kind of file."""
    remedy = "Ask the coordinator for the file that `fedbucket invite` wrote. Nothing was changed"
    invitation, data = _read(path, Invitation, "an invitation", remedy)
    if not _has_valid_checksum(data):
        raise InvalidDocument(f"{path}: the checksum does not match, so the invitation was damaged or edited. {remedy}")
    return invitation


def read_card(path: Path) -> Card:
    """Return the card in a file; raises InvalidDocument if it is damaged, wrongly signed or another kind of file."""
    from fedbucket.protocol.consortium.signatures import is_signed  # needs the extra "secure"

    remedy = "Ask the member for the file that `fedbucket join` wrote. Nothing was changed"
    card, data = _read(path, Card, "a member's card", remedy)
    if not is_signed(card.member.signing_key, canonical_json_bytes(data, "signature"), card.signature):
        raise InvalidDocument(f"{path}: the signature does not match, so the card was damaged or edited. {remedy}")
    return card


def _has_valid_checksum(data: bytes) -> bool:
    try:
        content = strict_json.loads(data)
    except ValueError:
        return False
    return isinstance(content, dict) and content.get("checksum") == sha256(canonical_json_bytes(data, "checksum"))


def _read(path: Path, kind: type[_Document], expected: str, remedy: str) -> tuple[_Document, bytes]:
    """Return the document in a file, and its bytes. `expected` and `remedy` go into the InvalidDocument error."""
    with path.open("rb") as file:
        data = file.read(_LARGEST_FILE).removeprefix(codecs.BOM_UTF8)
    # Look for the format's name before parsing, so that a wrong kind of file gets one clear error.
    format_name = kind.model_fields["format"].default
    if f'"{format_name}"'.encode() not in data:
        raise InvalidDocument(f"{path}: expected {expected}, got another kind of file. {remedy}")
    try:
        return kind.from_bytes(data, str(path)), data
    except InvalidDocument as error:
        if _has_valid_checksum(data):
            remedy = f"The file is intact, so it needs a newer fedbucket than {__version__}: upgrade, and rerun"
        raise InvalidDocument(f"{error}. {remedy}") from error
