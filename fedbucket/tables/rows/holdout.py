"""The split of `[table] version = 2` into training and held-out rows.

With `holdout = "secret"`, a keyed hash decides: of the person, or else of an image's or text's content, or else of all
agreed cells and the index among identical rows. The key makes these choices independent, within a site and between
sites. docs/specification/privacy-proofs.md proves that a row then costs only one of the two totals.

The two earlier rules are kept for started studies. "inputs" hashes a row's inputs, so that rows with the same inputs
stay together. "divided" hashes the agreed cells and the index among identical rows, without a key, so that all sites
make the same choices.
"""

from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Any

import numpy as np
from numpy.typing import NDArray

HELD_OUT = 5  # one row in so many, on average

Words = NDArray[np.uint64]
_CACHED = 16_384  # rows that are hashed at a time, so that they stay in the CPU cache
_PACKED = 2_048  # the same for whole rows
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)


def held_out_by_key(messages: Iterable[bytes], key: bytes) -> NDArray[np.bool_]:
    """Return which of some persons, contents or rows are held out, each by the keyed BLAKE2b of its message."""
    keyed = blake2b(key=key, digest_size=8)
    digests = bytearray()
    for message in messages:
        hasher = keyed.copy()
        hasher.update(message)
        digests += hasher.digest()
    is_held_out: NDArray[np.bool_] = np.frombuffer(digests, "<u8") % np.uint64(HELD_OUT) == 0
    return is_held_out


def encode_rows(columns: Sequence[NDArray[Any]], indices: Words | None = None) -> Iterator[bytes]:
    """Yield a message for each row: its cells, and its index among identical rows. `columns` have shape (n,).

    Args:
        indices: of a `DuplicateCounter`, if these are only some of the rows.
    """
    return _pack_rows(columns, _duplicate_index(columns, _hash_rows(columns)) if indices is None else indices)


class DuplicateCounter:
    """Numbers identical rows that arrive in pieces. Its memory grows with the distinct rows alone."""

    def __init__(self) -> None:
        self._counts: dict[bytes, int] = {}

    def index(self, columns: Sequence[NDArray[Any]]) -> Words:
        """Return how many rows with the same cells came before each of the next rows."""
        counts = self._counts
        indices = []
        for row in _pack_rows(columns):
            earlier = counts.get(row, 0)
            counts[row] = earlier + 1
            indices.append(earlier)
        return np.array(indices, np.uint64)


def _pack_rows(columns: Sequence[NDArray[Any]], *more: Words) -> Iterator[bytes]:
    for start in range(0, len(columns[0]), _PACKED):
        part = slice(start, start + _PACKED)
        words = np.column_stack([*(_bits(column[part]) for column in columns), *(each[part] for each in more)])
        yield from np.ascontiguousarray(words, "<u8").view(f"V{8 * words.shape[1]}").ravel().tolist()


def held_out_rows(
    columns: Sequence[NDArray[Any]], levels: Sequence[NDArray[Any]] = (), indices: Words | None = None
) -> NDArray[np.bool_]:
    """Return which rows are held out.

    Args:
        columns: the cells of the agreed columns as numbers, in the order of their names, each of shape (n,).
        levels: what else identical rows must agree in. It is not hashed, so that other levels keep the same split.
        indices: as in `encode_rows`.
    """
    hashes = _hash_rows(columns)
    if indices is None:
        indices = _duplicate_index([*columns, *levels], hashes)
    found: NDArray[np.bool_] = _mix(hashes ^ _mix(indices)) % np.uint64(HELD_OUT) == 0
    return found


def held_out_inputs(inputs: Sequence[NDArray[Any]]) -> NDArray[np.bool_]:
    """Return which rows are held out, each by its own cells alone. `inputs` are as `columns` of `held_out_rows`."""
    found: NDArray[np.bool_] = _mix(_hash_rows(inputs)) % np.uint64(HELD_OUT) == 0
    return found


def held_out_persons(identifiers: Sequence[str]) -> NDArray[np.bool_]:
    """Return which persons are held out with all their rows. Each is decided by the identifier alone."""
    return np.array([text_code(identifier) % HELD_OUT == 0 for identifier in identifiers], np.bool_)


def hash_rows_by_key(columns: Sequence[NDArray[Any]], key: bytes) -> Words:
    """Return a fast hash of each row's cells, seeded by a key. It spreads rows evenly, and is never disclosed."""
    return _hash_rows(columns, int.from_bytes(blake2b(key=key, digest_size=8, person=b"partition").digest()))


def _hash_rows(columns: Sequence[NDArray[Any]], seed: int = 0) -> Words:
    hashes = np.full(len(columns[0]), seed, np.uint64)
    for start in range(0, len(hashes), _CACHED):
        part = hashes[start : start + _CACHED]
        for column in columns:
            part[:] = _mix(part ^ _bits(column[start : start + _CACHED]))
    return hashes


def text_code(text: str) -> float:
    """Return a whole number below 2⁴⁸ that stands for a text in the hash."""
    return float(int.from_bytes(blake2b(text.encode(errors="replace"), digest_size=6).digest()))


def _duplicate_index(columns: Sequence[NDArray[Any]], hashes: Words) -> Words:
    """Return each row's index among the rows with the same cells. The hashes only narrow down the candidates."""
    _, group, sizes = np.unique(hashes, return_inverse=True, return_counts=True)
    candidates = np.flatnonzero(sizes[group] > 1)
    cells = np.array([_bits(column[candidates]) for column in columns])
    order = np.lexsort(cells)
    cells = cells[:, order]
    position = np.arange(len(order))
    starts = np.ones(len(order), np.bool_)
    starts[1:] = (cells[:, 1:] != cells[:, :-1]).any(axis=0)
    index = np.zeros(len(hashes), np.uint64)
    index[candidates[order]] = position - np.maximum.accumulate(np.where(starts, position, 0))
    return index


def _bits(column: NDArray[Any]) -> Words:
    """Return the bits of each value as a float64, with one representation of zero and one of a missing value."""
    bits: Words = np.fmin(np.add(column, 0.0, dtype=np.float64), np.inf).view(np.uint64)
    return bits


def _mix(words: Words) -> Words:
    """Return the SplitMix64 output for each word (Steele, Lea and Flood 2014)."""
    words = words + _GOLDEN
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        words ^= words >> np.uint64(shift)
        words *= np.uint64(factor)
    words ^= words >> np.uint64(31)
    return words
