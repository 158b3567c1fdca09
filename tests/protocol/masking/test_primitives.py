"""Masks, keys and digests match references that are written from docs/specification/format.md."""

import hashlib
import hmac

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from fedbucket.protocol.masking.binding import Binding
from fedbucket.protocol.masking.cohorts import cohort_sha256
from fedbucket.protocol.masking.streams import PAIR, add_mask
from fedbucket.protocol.records import Dealt

SECRET = 2**247 + 12345


def join_fields(*fields):
    return b"".join(len(field).to_bytes(2) + field for field in fields)


@pytest.mark.parametrize("dtype", ["<u4", "<u8"])
@pytest.mark.parametrize(("first", "count"), [(0, 1), (3, 6), (1001, 150_000)])
def test_any_segment_of_a_mask_is_that_of_the_aes_keystream(dtype, first, count):
    key = hashlib.sha256(b"fedbucket/1 mask k" + SECRET.to_bytes(32)).digest()
    zeros = np.zeros(first + count, dtype).tobytes()
    keystream = Cipher(algorithms.AES(key), modes.CTR(bytes(16))).encryptor().update(zeros)
    values = np.arange(count, dtype=dtype)

    words = values.copy()
    add_mask(words, PAIR, SECRET, first, sign=+1)
    np.testing.assert_array_equal(words, values + np.frombuffer(keystream, dtype)[first:])
    add_mask(words, PAIR, SECRET, first, sign=-1)
    np.testing.assert_array_equal(words, values)


def test_info_of_sealed_shares_has_the_documented_fields():
    settings, model, body, shared = (bytes([value]) * 32 for value in range(4))
    round_ = (7).to_bytes(8)
    # One block of HKDF-SHA256, by RFC 5869, sections 2.2 and 2.3.
    extracted = hmac.digest(settings, shared, "sha256")
    key_info = join_fields(b"fedbucket/1 secagg", b"seal", round_, model, b"birch", b"alder")
    key = hmac.digest(extracted, key_info + b"\x01", "sha256")
    expected = hashlib.sha256(join_fields(key, settings, round_, model, b"birch", b"alder", body)).digest()
    assert Binding(settings.hex(), 7, model.hex()).seal_info(shared, "birch", "alder", body.hex()) == expected


def test_digest_of_a_cohort_has_the_documented_lines():
    model, alder_body, birch_body = (digit * 64 for digit in "012")
    alder = Dealt.model_construct(client="alder", body_sha256=alder_body)
    birch = Dealt.model_construct(client="birch", body_sha256=birch_body)
    lines = f"{model}\nalder {alder_body}\nbirch {birch_body}"
    assert cohort_sha256(model, [alder, birch]) == hashlib.sha256(lines.encode()).hexdigest()
