"""Create and send tickets, which tell a client that a round has opened and whether its last update was averaged."""

from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.protocol import keys
from fedbucket.protocol.errors import DifferentContent, NotFound
from fedbucket.protocol.records import Summary, Ticket
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store, put


def make_ticket(
    settings: FederationSettings, round_: int, client: str, model_sha256: str, before: Summary | None
) -> Ticket:
    """Return the ticket of `client`. `before` is the previous round's summary, if that round asked the client."""
    return Ticket(
        federation=settings.name,
        round=round_,
        model=str(keys.Model(settings.name, round_)),
        sha256=model_sha256,
        settings_sha256=settings.sha256,
        last=before.ended_for(client) if before else None,
    )


def send_ticket(inbox: Store, ticket: Ticket, cache: ReadCache, *, is_new: bool = False) -> None:
    """Create a ticket, or check that the existing ticket is identical. `cache` avoids reading that ticket again.

    Args:
        is_new: whether the ticket probably does not exist yet. It is then created without a check first.

    Raises:
        DifferentContent: a different ticket exists.
    """
    key = str(keys.Ticket(ticket.federation, ticket.round))
    data = ticket.to_bytes()
    if is_new:
        put(inbox, key, data)
        return
    try:
        version = inbox.stat(key).version
    except NotFound:
        put(inbox, key, data)
        return
    stored_data = cache.find(inbox.url, key, version, lambda: inbox.read(key, version))
    if stored_data != data:
        raise DifferentContent(f"{key} in {inbox.url} already exists with different content")
