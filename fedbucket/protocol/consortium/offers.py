"""A member's signed offer of a table to a consortium.

Offers are stored separately from the member list, so that a new offer does not change that list.
"""

from collections.abc import Iterable
from typing import Self

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Members, Signature
from fedbucket.protocol.documents import Message
from fedbucket.protocol.errors import InvalidDocument, NotFound, ObjectTooLarge, Refused
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.settings.fields import ConsortiumName, Count, Identifier, Sha256
from fedbucket.protocol.stores import Store

_MAX_OFFER_SIZE = 4096  # bytes; an offer has about 400
_SMALLEST_SIZE = 100  # the smallest row or person count that `round_up_size` returns
_LEADING_DIGITS = (1, 2, 5)  # a rounded count is one of these times a power of ten


class Offer(Message):
    """`updates/C/_offers/TABLE.N.unmask.json`: a member offers data to studies that name `table`.

    The newest offer of a table applies. `keys.Offer` explains the suffix, which is unrelated to unmasking.

    Attributes:
        id: the consortium's random id.
        table: a label. It says nothing about where the member keeps the table.
        examples: the declared number of rows; None retracts the offer.
        persons: the declared number of persons, if the member has declared a person column.
        offered_at: seconds since 1970.
    """

    consortium: ConsortiumName
    id: Sha256
    client: Identifier
    table: Identifier
    examples: Count | None
    persons: Count | None
    offered_at: int
    signature: Signature = "0" * 128  # a placeholder until the offer is signed

    @property
    def signed_text(self) -> bytes:
        """The bytes that `signature` covers, which hold every other field."""
        fields = (self.consortium, self.id, self.client, self.table, self.examples, self.persons, self.offered_at)
        lines = ["fedbucket/1 offer"]
        lines += ["" if field is None else str(field) for field in fields]
        return "\n".join(lines).encode()

    @property
    def in_words(self) -> str:
        """The label with the declared sizes."""
        if self.examples is None:
            return f"{self.table} (retracted)"
        persons = f", {self.persons:,} persons" if self.persons else ""
        return f"{self.table} ({self.examples:,} rows{persons})"

    @classmethod
    def read(cls, store: Store, key: str) -> Self | None:
        """Return the offer at `key`; None if it is missing or damaged."""
        try:
            return cls.from_bytes(store.read(key, limit=_MAX_OFFER_SIZE), key)
        except InvalidDocument, NotFound, ObjectTooLarge, Refused:
            return None


def round_up_size(count: int) -> int:
    """Round a row or person count up to 100, 200, 500, 1,000, 2,000 and so on. An offer declares this by default."""
    power = _SMALLEST_SIZE
    while max(_LEADING_DIGITS) * power < count:
        power *= 10
    round_sizes = [digit * power for digit in _LEADING_DIGITS]
    return min(size for size in round_sizes if size >= count)


def list_newest_offers(store: Store, consortium: str, client: str) -> dict[str, keys.Offer]:
    """Return the key of a member's newest offer of each table in the parent bucket."""
    listing = list_keys(store, keys.Offer.prefix(consortium=consortium, client=client), keys.Offer)
    return {key.table: key for key in listing}  # listings are sorted, so each table's highest number wins


def read_offers(store: Store, members: Members) -> list[Offer]:
    """Return the current offers, by member and table. Retracted, damaged and wrongly signed ones are left out."""
    offers = []
    for client, signing_key in members.signing_keys.items():
        for table, key in list_newest_offers(store, members.consortium, client).items():
            offer = Offer.read(store, str(key))
            if offer is None or offer.examples is None:
                continue
            matches_location = (offer.id, offer.client, offer.table) == (members.id, client, table)
            if matches_location and _is_signed(offer, signing_key):
                offers.append(offer)
    return offers


def select_offers(offers: Iterable[Offer], table: str) -> dict[str, Offer]:
    """Return the offers of one table, by member."""
    return {offer.client: offer for offer in offers if offer.table == table}


def _is_signed(offer: Offer, signing_key: str) -> bool:
    from fedbucket.protocol.consortium.signatures import is_signed  # needs the extra "secure"

    return is_signed(signing_key, offer.signed_text, offer.signature)
