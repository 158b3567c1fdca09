"""Inspect and tamper with a round that waits to be unmasked."""

from fedbucket.aggregator.frozen import Frozen
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.unmasking import freeze_outcome
from fedbucket.protocol import keys
from fedbucket.protocol.records import Outcome, UnmaskRequest
from tests.support.federations.masked import MaskedFederation, masked_settings


def start_unmasking(rounds: int = 1, **sections: object) -> MaskedFederation:
    """Return a federation in which round 0 has closed, and no client has yet revealed its shares of the masks."""
    federation = MaskedFederation(masked_settings(rounds=rounds, **sections)).start()
    federation.deliver_until(keys.UnmaskTicket("orchard", 0))
    federation.events.clear()
    return federation


def request(federation: MaskedFederation, client: str, round_: int = 0) -> UnmaskRequest:
    key = str(keys.UnmaskRequest("orchard", client, round_))
    return UnmaskRequest.from_bytes(federation.parent_bucket.read(key), key)


def outcome(federation: MaskedFederation, round_: int = 0) -> Outcome:
    key = str(keys.Outcome("orchard", round_))
    return Outcome.from_bytes(federation.parent_bucket.read(key), key)


def replace_object(federation: MaskedFederation, key: keys.Key, data: bytes) -> None:
    """Replace an object in the parent bucket."""
    federation.parent_bucket.remove(str(key))
    federation.parent_bucket.create(str(key), data)


def garble_shares(federation: MaskedFederation, dealer: str, recipients: tuple[str, ...]) -> None:
    """Overwrite with zeros the secret shares that the client `dealer` encrypted for `recipients`."""
    for recipient in recipients:
        original = request(federation, recipient)
        members = list(original.members)
        for index, member in enumerate(members):
            if member.client == dealer:
                # `row` holds the dealer's encrypted shares for this recipient.
                members[index] = member.model_copy(update={"row": b"\0" * len(member.row)})
        changed = original.model_copy(update={"members": tuple(members)})
        replace_object(federation, keys.UnmaskRequest("orchard", recipient, 0), changed.to_bytes())


def decide_outcome(federation, cohort):
    """Return the outcome that the parent's next event finds or writes; None while answers may still come."""
    store = federation.parent_bucket
    frozen = Frozen(cohort, store.stat(str(keys.Cohort(federation.settings.name, cohort.round))))
    outcome = freeze_outcome(store, federation.settings, frozen, "event", ReadCache())
    return outcome.record if outcome else None
