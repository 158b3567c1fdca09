"""A member's offers: signed statements that it has a table for studies, and of that table's size.

`fedbucket offer` stores an offer in the member's approvals bucket. From there, it is sent to the parent.
"""

from contextlib import suppress

from fedbucket.client.consortium.member import Member
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.offers import Offer, list_newest_offers
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.listing import list_keys


def record_offer(member: Member, consortium: str, table: str, examples: int | None, persons: int | None) -> Offer:
    """Sign and store an offer of a table, which replaces any earlier offer. `examples=None` retracts the offer."""
    from fedbucket.client.consortium.private_keys import read_signing_key  # needs the extra "secure"

    offer = Offer(
        consortium=consortium,
        id=member.membership(consortium).id,
        client=member.id,
        table=table,
        examples=examples,
        persons=persons,
        offered_at=int(member.clock()),
    )
    signature = read_signing_key(member.state, consortium).sign(offer.signed_text).hex()
    offer = offer.model_copy(update={"signature": signature})
    newest = _list_newest(member, consortium).get(table)
    number = newest.number + 1 if newest else 0
    member.approvals.create(str(keys.KeptOffer(consortium, table, number)), offer.to_bytes())
    return offer


def list_own_offers(member: Member, consortium: str) -> list[Offer]:
    """Return the newest offer or retraction of each table. Only the member's own buckets are read."""
    offers = []
    for key in _list_newest(member, consortium).values():
        content = member.approvals.read(str(key))
        offers.append(Offer.from_bytes(content, str(key)))
    return offers


def send_offers(member: Member, consortium: str) -> None:
    """Upload the offers that the parent lacks.

    An offer is held back until the running client's settings list its table. A retraction is sent at once.
    """
    configured_tables = member.membership(consortium).tables
    offers = []
    for offer in list_own_offers(member, consortium):
        is_retraction = offer.examples is None
        if is_retraction or offer.table in configured_tables:
            offers.append(offer)
    if not offers:
        return
    parent = member.open_parent(consortium)
    uploaded_keys = list_newest_offers(parent, consortium, member.id)
    for offer in offers:
        newest = uploaded_keys.get(offer.table)
        number = 0
        if newest is not None:
            uploaded = Offer.read(parent, str(newest))  # None if it is missing or damaged
            if uploaded == offer:
                continue
            # After a restored backup, the parent can have a newer offer than the client.
            if uploaded is not None and uploaded.offered_at > offer.offered_at:
                continue
            number = newest.number + 1
        key = keys.Offer(consortium, member.id, offer.table, number)
        with suppress(AlreadyExists):  # another instance was first
            parent.create(str(key), offer.to_bytes())


def _list_newest(member: Member, consortium: str) -> dict[str, keys.KeptOffer]:
    listing = list_keys(member.approvals, keys.KeptOffer.prefix(consortium=consortium), keys.KeptOffer)
    return {key.table: key for key in listing}  # listings are sorted, so each table's highest number wins
