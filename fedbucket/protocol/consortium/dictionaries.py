"""A member's signed data dictionary: the names, types, levels and units of its tables' columns.

It is an object of its own, because older parties refuse unknown fields in a card or an offer.
"""

import re
from typing import Annotated, Literal, NamedTuple, Self

from pydantic import Field

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.invitations import canonical_json_bytes
from fedbucket.protocol.consortium.records import Members, Signature
from fedbucket.protocol.documents import Document, Message
from fedbucket.protocol.errors import InvalidDocument, NotFound, ObjectTooLarge, Refused
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.settings.fields import ConsortiumName, Identifier, Sha256, Text, absent_unless_used
from fedbucket.protocol.stores import ObjectInfo, Store

MAX_DICTIONARY_SIZE = 2**22  # bytes; a thousand columns with ten levels each have about 2**18
_HEAD_SIZE = 1024  # bytes; the canonical encoding puts every other field before the tables
_HEAD = re.compile(rb'\n  "published_at": (?P<time>-?\d+),\n  "signature": "(?P<signature>[0-9a-f]{128})",\n')

ColumnType = Literal["number", "integer", "category", "ordered", "date", "person"]


class PublishedColumn(Document):
    """One column. The levels of the type "category" are sorted, so that their order shows nothing of the rows."""

    name: Text
    type: ColumnType
    levels: tuple[Text, ...] = Field((), exclude_if=lambda levels: not levels)
    unit: Text | None = Field(None, exclude_if=absent_unless_used)


class PublishedTable(Document):
    """The columns of the table that is offered as `table`, or of the member's default table if that is None."""

    table: Identifier | None
    columns: Annotated[tuple[PublishedColumn, ...], Field(min_length=1)]


class MemberDictionary(Message):
    """`updates/C/_dictionaries/probe-.N.unmask.json`: what a member's tables hold. `keys.Dictionary` explains the name.

    Only the newest object applies, so a table that it omits is retracted.

    Attributes:
        id: the consortium's random id.
        published_at: seconds since 1970.
    """

    consortium: ConsortiumName
    id: Sha256
    client: Identifier
    tables: tuple[PublishedTable, ...]
    published_at: int
    signature: Signature = "0" * 128  # a placeholder until the dictionary is signed

    @property
    def signed_text(self) -> bytes:
        """The bytes that `signature` covers, which hold every other field."""
        return b"fedbucket/1 dictionary\n" + canonical_json_bytes(self.to_bytes(), seal="signature")

    def find_columns(self, table: str | None) -> tuple[PublishedColumn, ...]:
        """Return a table's columns; empty if it is not described."""
        return next((published.columns for published in self.tables if published.table == table), ())

    @classmethod
    def read(cls, store: Store, key: str) -> Self | None:
        """Return the dictionary at `key`; None if it is missing or damaged."""
        try:
            return cls.from_bytes(store.read(key, limit=MAX_DICTIONARY_SIZE), key)
        except InvalidDocument, NotFound, ObjectTooLarge, Refused:
            return None


class DictionaryHead(NamedTuple):
    """What tells two stored dictionaries apart. The signature covers all their content."""

    published_at: int
    signature: str
    size: int


def read_head(store: Store, info: ObjectInfo) -> DictionaryHead | None:
    """Return the head of a stored dictionary, from its first bytes only; None if those are damaged."""
    start = bytearray(min(info.size, _HEAD_SIZE))
    if start:
        store.read_into(info.key, 0, memoryview(start))
    match = _HEAD.search(start)
    if match is None:
        return None
    return DictionaryHead(int(match["time"]), match["signature"].decode(), info.size)


def find_newest_dictionary(store: Store, consortium: str, client: str) -> keys.Dictionary | None:
    """Return the key of a member's newest dictionary in the parent bucket; None if it has sent none."""
    listing = list_keys(store, keys.Dictionary.prefix(consortium=consortium, client=client), keys.Dictionary)
    return max(listing, default=None)


def read_dictionaries(store: Store, members: Members) -> dict[str, MemberDictionary]:
    """Return each member's current dictionary. Damaged and wrongly signed ones are left out."""
    dictionaries = {}
    for client, signing_key in members.signing_keys.items():
        key = find_newest_dictionary(store, members.consortium, client)
        dictionary = MemberDictionary.read(store, str(key)) if key else None
        if dictionary is None or (dictionary.id, dictionary.client) != (members.id, client):
            continue
        if _is_signed(dictionary, signing_key):
            dictionaries[client] = dictionary
    return dictionaries


def _is_signed(dictionary: MemberDictionary, signing_key: str) -> bool:
    from fedbucket.protocol.consortium.signatures import is_signed  # needs the extra "secure"

    return is_signed(signing_key, dictionary.signed_text, dictionary.signature)
