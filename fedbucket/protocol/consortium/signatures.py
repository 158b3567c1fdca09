"""Ed25519 signatures (RFC 8032) of a consortium's members. Needs the extra "secure"."""

from collections.abc import Mapping

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from fedbucket.protocol.consortium.records import Decision
from fedbucket.protocol.settings import FederationSettings

_PREFIX = "ed25519:"


def verifying_key(key: Ed25519PrivateKey) -> str:
    """Return the public half of a signing key, in the text format of a member list."""
    return _PREFIX + key.public_key().public_bytes_raw().hex()


def is_signed(public: str, text: bytes, signature: str) -> bool:
    """Return whether the hexadecimal `signature` of `text` is valid for the key `public`."""
    try:
        key = Ed25519PublicKey.from_public_bytes(bytes.fromhex(public.removeprefix(_PREFIX)))
        key.verify(bytes.fromhex(signature), text)
    except InvalidSignature, ValueError:
        return False
    return True


def is_valid_decision(
    decision: Decision, client: str, settings: FederationSettings, signing_keys: Mapping[str, str]
) -> bool:
    """Return whether `client` signed this decision for exactly these settings, with a masking key if one is needed."""
    is_for_study = (decision.federation, decision.settings_sha256) == (settings.name, settings.sha256)
    if not is_for_study or decision.client != client:
        return False
    needs_key = decision.answer == "ready" and settings.secure_aggregation is not None
    has_key = decision.masking_key is not None
    if has_key != needs_key:
        return False
    if client not in signing_keys:
        return False
    return is_signed(signing_keys[client], decision.signed_text, decision.signature)
