"""A member's own record of its card. The member list is no such record: its fingerprint does not cover the sizes."""

from fedbucket.client.consortium.member import Member
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.invitations import Card, read_card
from fedbucket.protocol.errors import InvalidDocument
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.stores import Store


def record_card(state: Store, card: Card) -> None:
    """Store a card in private state, where it replaces any earlier card for the consortium."""
    newest = _find_newest(state, card.consortium)
    if newest is not None and state.read(str(newest)) == card.to_bytes():
        return
    number = newest.number + 1 if newest else 0
    state.create(str(keys.KeptCard(card.consortium, number)), card.to_bytes())


def read_card_size(member: Member, consortium: str) -> int | None:
    """Return the examples on the member's newest card; None if it has no record of them."""
    newest = _find_newest(member.state, consortium)
    if newest is None:
        return _read_card_file_size(member, consortium)
    return Card.from_bytes(member.state.read(str(newest)), str(newest)).member.examples


def _read_card_file_size(member: Member, consortium: str) -> int | None:
    """Return the size on the card beside client.toml, the only record that `join` kept up to version 0.10.0."""
    path = member.folder / f"{member.id}.card.json"
    if not path.is_file():
        return None
    try:
        card = read_card(path)
    except InvalidDocument:
        return None
    is_own_card = (card.id, card.member.id) == (member.membership(consortium).id, member.id)
    return card.member.examples if is_own_card else None


def _find_newest(state: Store, consortium: str) -> keys.KeptCard | None:
    return max(list_keys(state, keys.KeptCard.prefix(consortium=consortium), keys.KeptCard), default=None)
