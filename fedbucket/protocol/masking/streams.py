"""The masks of secure aggregation: the keystream of AES-256 in counter mode, read as integers from any offset.

A mask is one sequence of little-endian unsigned integers (*words*) that covers a whole update. A worker can start the
keystream at the offset of its own slice of the update, so memory depends only on that slice's size.
"""

import hashlib
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES256
from cryptography.hazmat.primitives.ciphers.modes import CTR
from numpy.typing import NDArray

# Prefixes that give the two kinds of mask unrelated keys: a client's own mask, and the mask of a pair of clients.
OWN = b"fedbucket/1 mask b"
PAIR = b"fedbucket/1 mask k"

_CIPHER_BLOCK = 16  # bytes per counter value
_ZEROS = bytes(2**18)  # 256 KiB of keystream at a time fit the L2 cache

Words = NDArray[Any]  # uint32 or uint64, 1-D


def add_mask(words: Words, kind: bytes, secret: int, first: int, sign: int) -> None:
    """Add a segment of a mask to `words`, in place and modulo 2^(bits of a word).

    Args:
        kind: `OWN` or `PAIR`.
        secret: the seed of a client's own mask (b_i) or of a pair's mask (k_ij), below 2²⁵⁶.
        first: the index of `words[0]` in the update.
        sign: +1 adds, −1 subtracts.
    """
    key = hashlib.sha256(kind + secret.to_bytes(32)).digest()
    counter, offset_in_block = divmod(first * words.itemsize, _CIPHER_BLOCK)
    stream = Cipher(AES256(key), CTR(counter.to_bytes(_CIPHER_BLOCK))).encryptor()
    stream.update(bytes(offset_in_block))  # skip to the first word

    apply_mask = np.add if sign > 0 else np.subtract
    keystream = bytearray(len(_ZEROS) + _CIPHER_BLOCK - 1)  # the library requires space for a partial block
    chunk_words = len(_ZEROS) // words.itemsize
    for start in range(0, len(words), chunk_words):
        chunk = words[start : start + chunk_words]
        stream.update_into(_ZEROS[: chunk.nbytes], keystream)  # encrypting zeros gives the keystream itself
        mask = np.frombuffer(keystream, words.dtype, len(chunk))
        apply_mask(chunk, mask, out=chunk)
