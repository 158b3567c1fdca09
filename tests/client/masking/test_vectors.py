"""The test vectors of docs/specification/format.md: a client in another language must get the same bytes.

In the vectors' names, b is the secret of alder's own mask, k is the secret that a pair of clients shares, and PRG is
the pseudorandom stream that a secret generates. "body" is the digest of the masked update and its commitments.
"""

import re
from pathlib import Path

import numpy as np

from fedbucket.client.masking.party import Party
from fedbucket.client.masking.private_key import public_line
from fedbucket.client.masking.upload import masked_file
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.shamir import split
from fedbucket.protocol.masking.streams import OWN, PAIR, add_mask
from fedbucket.protocol.weights import layout
from tests.support.federations.masked import key_of, masked_settings

FORMAT = Path(__file__).parents[3] / "docs" / "specification" / "format.md"
THREE = ("alder", "birch", "cedar")
# A commitment (a hash) has the index (secret, place). Secret 0 is b. Place 0 is the secret itself, and place j is the
# j-th client's share of it.
B_ITSELF = (0, 0)
BIRCHS_SHARE_OF_B = (0, 2)
DIFFERENCE = {"weight": np.array([0.5, -0.25, 0.0, 1.0])}


def ones(count: int) -> bytes:
    """Return fixed bytes, as a stand-in for a source of randomness."""
    return b"\x01" * count


def stream(kind: bytes, secret: int) -> str:
    """Return the first four words of a secret's mask, in hexadecimal."""
    words = np.zeros(4, np.uint64)
    add_mask(words, kind, secret, first=0, sign=+1)
    return words.tobytes().hex()


def vectors() -> dict[str, str]:
    """Return the values that alder computes in round 0, by name."""
    settings = masked_settings(THREE, quorum=3, secure_aggregation={"colluding": 0})
    model = layout.dump({"weight": np.zeros(4, np.float32)}, {"federation": "orchard", "round": "0"})
    binding = Binding(settings.sha256, 0, sha256(model))
    party = Party(settings, "alder", key_of("alder"), binding)
    # `masked_file` draws the same b from `ones`.
    self_secret = int.from_bytes(ones(31))  # a secret has 31 bytes, or 62 hexadecimal digits
    pairs = {client: party.pair_secret(client) for client in THREE[1:]}
    file = masked_file(party, ones, DIFFERENCE, model, {})
    shares = split(self_secret, threshold=3, share_count=3, random_bytes=ones)
    share = shares[THREE.index("birch")].to_bytes(32)
    return {
        "settings": settings.sha256,
        "model": sha256(model),
        **{f"private {client}": key_of(client).private_bytes_raw().hex() for client in THREE},
        **{f"public {client}": public_line(key_of(client)).removeprefix("x25519:") for client in THREE},
        **{f"k alder {client}": f"{pairs[client]:062x}" for client in THREE[1:]},
        "PRG b": stream(OWN, self_secret),
        "PRG k alder birch": stream(PAIR, pairs["birch"]),
        "share of b for birch": share.hex(),
        "hash of b": binding.commitment("alder", *B_ITSELF, self_secret.to_bytes(32)).hex(),
        "hash of that share": binding.commitment("alder", *BIRCHS_SHARE_OF_B, share).hex(),
        "masked": layout.load(file)["masked"].tobytes().hex(),
        "body": layout.layout_of(file).metadata["body"],
    }


def test_documented_vectors_match_the_code() -> None:
    (block,) = re.findall(r"### Test vectors\n.*?```text\n(.*?)```", FORMAT.read_text(encoding="utf-8"), re.DOTALL)
    documented = {}
    for line in block.splitlines():
        name, value = line.rsplit(maxsplit=1)
        documented[name.strip()] = value
    assert documented == vectors()


def test_upload_matches_the_vectors() -> None:
    """The vectors describe the real upload, and not only the helper functions."""
    expected = vectors()
    settings = masked_settings(THREE, quorum=3, secure_aggregation={"colluding": 0})
    model = layout.dump({"weight": np.zeros(4, np.float32)}, {"federation": "orchard", "round": "0"})
    binding = Binding(settings.sha256, 0, sha256(model))
    file = layout.load(masked_file(Party(settings, "alder", key_of("alder"), binding), ones, DIFFERENCE, model, {}))
    assert file["commit"][B_ITSELF].tobytes().hex() == expected["hash of b"]
    assert file["commit"][BIRCHS_SHARE_OF_B].tobytes().hex() == expected["hash of that share"]
    birch = Party(settings, "birch", key_of("birch"), binding)
    decrypted_shares = birch.open("alder", file["sealed"][THREE.index("birch")].tobytes(), expected["body"])
    assert decrypted_shares is not None
    # The share of b comes first, before the shares of the pairs' secrets.
    assert decrypted_shares[:32].hex() == expected["share of b for birch"]
