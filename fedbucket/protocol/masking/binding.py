"""Domain separation: every secret and hash of secure aggregation is bound to one round and one purpose.

Keys are derived from a pair's shared secret, which each of the two computes from its own private key and the other's
public key (X25519, RFC 7748). HKDF (RFC 5869) binds them to one federation (its settings digest), one round and one
global model. Each field in a list is prefixed with its length, so that no two lists have the same encoding.
"""

import hashlib
import struct
from dataclasses import dataclass
from functools import lru_cache

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fedbucket.protocol.masking.numbers import SECRET_BYTES

_PROTOCOL = b"fedbucket/1 secagg"
# A faster form of `_encode_fields` for a commitment. It packs the length of the first field (4), that field (the
# secret's number and the place, two bytes each), and the length of the value that follows.
_COMMITMENT_HEADER = struct.Struct(">4H")


@dataclass(frozen=True)
class Binding:
    """The context to which one round's keys and hashes are bound.

    Attributes:
        settings_sha256: the digest of the settings, which covers the roster and all public keys. For a consortium's
            study, it is `Opening.masking_context` instead.
        model_sha256: the digest of the global model that the round starts from.
    """

    settings_sha256: str
    round: int
    model_sha256: str

    def pair_secret(self, shared: bytes, one: str, other: str) -> int:
        """Return k_ij, the secret of the pair mask of two clients, from their X25519 secret `shared`."""
        names = sorted([one.encode(), other.encode()])
        return int.from_bytes(self._derive(shared, SECRET_BYTES, b"mask", *names))

    def seal_info(self, shared: bytes, dealer: str, recipient: str, body_sha256: str) -> bytes:
        """Return the 32-byte HPKE info to which a sealed row of shares is bound.

        It depends on a key that only the two clients know, which authenticates the sender.

        Args:
            body_sha256: the digest of the masked update and of the commitments to its shares.
        """
        names = dealer.encode(), recipient.encode()
        key = self._derive(shared, 32, b"seal", *names)
        info = _encode_fields(key, *self._fields, *names, bytes.fromhex(body_sha256))
        return hashlib.sha256(info).digest()

    def commitment(self, dealer: str, secret: int, place: int, value: bytes) -> bytes:
        """Return the hash of a share, or of the secret itself, 32 bytes.

        Args:
            secret: the number of the dealer's secret: 0 for its own mask, j for its pair mask with the j-th client.
            place: 0 for the secret itself, j for the share of the j-th client.
            value: the share or the secret, as 32 bytes.
        """
        digest = _commitment_prefix(self, dealer).copy()
        digest.update(_COMMITMENT_HEADER.pack(4, secret, place, len(value)) + value)
        return digest.digest()

    @property
    def _fields(self) -> tuple[bytes, ...]:
        return bytes.fromhex(self.settings_sha256), self.round.to_bytes(8), bytes.fromhex(self.model_sha256)

    def _derive(self, shared: bytes, length: int, purpose: bytes, *names: bytes) -> bytes:
        settings_digest, round_bytes, model_digest = self._fields
        info = _encode_fields(_PROTOCOL, purpose, round_bytes, model_digest, *names)
        return HKDF(SHA256(), length, salt=settings_digest, info=info).derive(shared)


@lru_cache(maxsize=1024)  # a dealer has hundreds of commitments per round, all with the same prefix
def _commitment_prefix(binding: Binding, dealer: str) -> "hashlib._Hash":
    return hashlib.sha256(_encode_fields(b"fedbucket/1 share", *binding._fields, dealer.encode()))


def _encode_fields(*fields: bytes) -> bytes:
    return b"".join(len(field).to_bytes(2) + field for field in fields)
