"""The labels and missing codes of a member's dictionary. They have their own object, which older parties ignore."""

from pydantic import Field

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.dictionaries import MAX_DICTIONARY_SIZE, MemberDictionary
from fedbucket.protocol.consortium.invitations import canonical_json_bytes
from fedbucket.protocol.consortium.records import Members, Signature
from fedbucket.protocol.documents import Document, Message
from fedbucket.protocol.errors import InvalidDocument, NotFound, ObjectTooLarge, Refused
from fedbucket.protocol.settings.fields import Identifier, Text
from fedbucket.protocol.stores import Store


class ColumnCodes(Document):
    """What one column's codes mean in the member's file."""

    name: Text
    level_labels: dict[Text, Text] = Field({}, exclude_if=lambda labels: not labels)
    missing_codes: tuple[Text, ...] = Field((), exclude_if=lambda codes: not codes)


class TableCodes(Document):
    """The columns of a `PublishedTable` that have labels or missing codes."""

    table: Identifier | None
    columns: tuple[ColumnCodes, ...]


class MemberCodes(Message):
    """`updates/C/_codes/probe-.T.unmask.json`: the codes of the dictionary that was published at the time T.

    Attributes:
        dictionary: the signature of that dictionary, which ties the codes to it and to its consortium.
    """

    dictionary: Signature
    tables: tuple[TableCodes, ...]
    signature: Signature = "0" * 128  # a placeholder until the codes are signed

    @property
    def signed_text(self) -> bytes:
        """The bytes that `signature` covers, which hold every other field."""
        return b"fedbucket/1 codes\n" + canonical_json_bytes(self.to_bytes(), seal="signature")

    def find_columns(self, table: str | None) -> tuple[ColumnCodes, ...] | None:
        """Return a table's codes; None if they are unknown, because an earlier version published its columns."""
        return next((published.columns for published in self.tables if published.table == table), None)


def read_codes(store: Store, members: Members, dictionary: MemberDictionary) -> MemberCodes | None:
    """Return the codes of a dictionary in the parent bucket; None unless its member has signed and sent them."""
    from fedbucket.protocol.consortium.signatures import is_signed  # needs the extra "secure"

    key = str(keys.Codes(members.consortium, dictionary.client, dictionary.published_at))
    try:
        codes = MemberCodes.from_bytes(store.read(key, limit=MAX_DICTIONARY_SIZE), key)
    except InvalidDocument, NotFound, ObjectTooLarge, Refused:
        return None
    is_genuine = is_signed(members.signing_keys[dictionary.client], codes.signed_text, codes.signature)
    return codes if is_genuine and codes.dictionary == dictionary.signature else None
