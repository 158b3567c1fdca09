"""Federations in memory whose clients mask their updates."""

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from fedbucket.client.masking.private_key import public_line
from fedbucket.client.rounds import Client
from fedbucket.protocol.settings import FederationSettings
from tests.support.federations.federation import Federation
from tests.support.settings import federation_settings

FIVE_CLIENTS = ("alder", "birch", "cedar", "doug", "elm")


def key_of(client: str) -> X25519PrivateKey:
    """Return a client's private key, which is fixed so that failures can be reproduced."""
    return X25519PrivateKey.from_private_bytes(sha256(client.encode()).digest())


def masked_settings(
    clients: Sequence[str] = FIVE_CLIENTS, quorum: int = 4, inboxes: bool | Sequence[str] = True, **sections: Any
) -> FederationSettings:
    """Return `federation_settings` with secure aggregation and a public key for each client."""
    unmasked_settings = federation_settings(clients, quorum=quorum, inboxes=inboxes)
    entries = [
        entry.model_dump(mode="json", exclude_none=True) | {"key": public_line(key_of(entry.id))}
        for entry in unmasked_settings.client
    ]
    all_sections = {"secure_aggregation": {"colluding": 1}} | sections
    return federation_settings(clients, quorum=quorum, client=entries, **all_sections)


class MaskedFederation(Federation):
    """A `Federation` whose clients have keys."""

    def client(self, name: str) -> Client:
        """Return a new instance of a client, with its masking key."""
        client = super().client(name)
        (agreement,) = client.settings.agreement
        # The variable KEY is never read, because `open_key` is replaced below.
        agreement_with_key = agreement.model_copy(update={"key": "env:KEY"})
        settings = client.settings.model_copy(update={"agreement": (agreement_with_key,)})
        return replace(client, settings=settings, open_key=lambda _: key_of(name))
