"""What every secret and every hash of secure aggregation is bound to, so that none of them serves a second purpose.

Keys come from the secret of a pair, which both compute from their own private and the other's public key (X25519, RFC
7748). HKDF (RFC 5869) derives them for one federation, by its settings' digest, one round and one global model. A list
of fields is encoded with the length of each in front, so that no two lists read alike.
"""

import hashlib
from dataclasses import dataclass
from functools import lru_cache

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fedbucket.exchange.masking.numbers import SECRET_BYTES

_PROTOCOL = b"fedbucket/1 secagg"


@dataclass(frozen=True)
class Binding:
    """One round of one federation.

    Attributes:
        settings_sha256: covers the roster, and with it all public keys. For a consortium's study it is
            `Opening.masking_context`.
        model_sha256: of the global model that the round starts from.
    """

    settings_sha256: str
    round: int
    model_sha256: str

    def pair_secret(self, shared: bytes, one: str, other: str) -> int:
        """Return k_ij, the secret of the mask that two clients share; the same for both."""
        return int.from_bytes(self._derive(shared, SECRET_BYTES, b"mask", *sorted((one.encode(), other.encode()))))

    def seal_info(self, shared: bytes, dealer: str, recipient: str, body_sha256: str) -> bytes:
        """Return what a sealed row of shares is bound to, 32 bytes.

        It holds a key that only the two clients know: nobody else can have sealed the row.

        Args:
            body_sha256: of the masked update and the commitments to its shares.
        """
        names = dealer.encode(), recipient.encode()
        key = self._derive(shared, 32, b"seal", *names)
        return hashlib.sha256(_fields(key, *self._fields, *names, bytes.fromhex(body_sha256))).digest()

    def commitment(self, dealer: str, secret: int, place: int, value: bytes) -> bytes:
        """Return the hash of a share, or of the secret itself, 32 bytes.

        Args:
            secret: which of the dealer's secrets: 0 for b, j for that of its pair with the j-th client.
            place: 0 for the secret itself, j for the share of the j-th client.
            value: 32 bytes.
        """
        found = _begun(self, dealer).copy()
        found.update(_fields(secret.to_bytes(2) + place.to_bytes(2), value))
        return found.digest()

    @property
    def _fields(self) -> tuple[bytes, ...]:
        return bytes.fromhex(self.settings_sha256), self.round.to_bytes(8), bytes.fromhex(self.model_sha256)

    def _derive(self, shared: bytes, length: int, purpose: bytes, *names: bytes) -> bytes:
        settings, *rest = self._fields
        info = _fields(_PROTOCOL, purpose, *rest, *names)
        return HKDF(SHA256(), length, salt=settings, info=info).derive(shared)


@lru_cache(maxsize=1024)  # the hashes of a dealer's shares are hundreds a round, and begin alike
def _begun(binding: Binding, dealer: str) -> "hashlib._Hash":
    return hashlib.sha256(_fields(b"fedbucket/1 share", *binding._fields, dealer.encode()))


def _fields(*fields: bytes) -> bytes:
    return b"".join(len(field).to_bytes(2) + field for field in fields)
