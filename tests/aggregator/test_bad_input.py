"""Every upload gets a receipt, without a crash or excessive reads, and no invalid upload is accepted.

The safetensors package and NumPy are the reference for validity.
"""

import json
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given, settings
from hypothesis import strategies as st

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.receipts import validate_answer
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.weights.file import WeightFile, open_weights
from fedbucket.protocol.weights.layout import Layout, Tensor, dump
from tests.support.federations import hostile
from tests.support.federations.arithmetic import FIRST
from tests.support.federations.federation import Federation
from tests.support.settings import federation_settings
from tests.support.stores.buckets import Bucket, Clock, contents
from tests.support.stores.watched import CountingStore

SHAPES = {name: array.shape for name, array in FIRST.items() if array.dtype.kind == "f"}
METADATA = {"federation": "orchard", "round": "0", "client": "birch"}
A_PICKLE = b"\x80\x04\x95\x1b\x00\x00\x00\x00\x00\x00\x00\x8c\x08builtins\x8c\x05print\x93\x94\x8c\x02hi\x85\x94R\x94."
A_ZIP = b"PK\x03\x04" + bytes(200)
MODEL_HEADER = 1000  # an upper bound, in bytes, on the header of the test model FIRST


@pytest.mark.lengthy
@settings(max_examples=200)
@given(
    hostile.weight_files(SHAPES, METADATA)
    | st.binary(max_size=300)
    | st.sampled_from((b"", A_PICKLE, A_ZIP, bytes(10**6)))
)
def test_only_valid_uploads_are_accepted(data: bytes):
    federation = Federation(federation_settings(rounds=1)).start()
    federation.upload("birch", 0, data)
    stores: list[CountingStore] = []

    def count_reads(store):
        stores.append(CountingStore(store))
        return stores[-1]

    federation.watch = count_reads  # wraps each store that the parent gets
    parent_rounds.record(federation.parent, keys.Answer("orchard", "birch", 0))
    receipt = federation.receipt("birch", 0)
    assert receipt is not None
    assert receipt.detail is None or len(receipt.detail) <= 300  # limits the client's text that a receipt repeats
    is_accepted = receipt.outcome == "accepted"
    assert is_accepted == is_valid_update(data)
    bytes_requested = sum(store.asked for store in stores)
    assert bytes_requested <= 4 * (len(data) + MODEL_HEADER)


@pytest.mark.lengthy
@pytest.mark.parametrize("length", [100_000_000, 100_000_001])  # at and above the header limit of safetensors
@pytest.mark.parametrize(("elements", "code"), [(3, "too-large"), (2**25, "not-safetensors")])
def test_huge_header_is_refused_unread(length: int, elements: int, code: str):
    """A 100 MB upload is too large for a model of 3 weights. For 2²⁵ weights (134 MB), only its header is too long."""
    bucket = Bucket(Clock())
    key = keys.Answer("orchard", "birch", 0)
    text = json.dumps({"__metadata__": METADATA}).encode()
    bucket.create(str(key), length.to_bytes(8, "little") + text.ljust(length))
    study_settings = federation_settings(rounds=1)
    # Only the model's header matters, because the sizes of its tensors determine the largest allowed update.
    tensor = Tensor("w", "F32", (elements,), begin=0, end=4 * elements)
    model = WeightFile(bucket, "model", "1", Layout({"w": tensor}, metadata={}, data_begin=80, size=0))
    store = CountingStore(bucket)
    receipt = validate_answer(store, study_settings, study_settings.declared("birch"), key, model)
    assert receipt.code == code
    assert store.asked <= 8  # at most the 8 bytes that state the header's length were read


@pytest.mark.lengthy
@pytest.mark.parametrize("last", [1.0, np.nan])
def test_a_receipt_is_the_same_for_any_number_of_threads(last: float):
    bucket = Bucket(Clock())
    key = keys.Answer("orchard", "birch", 0)
    study_settings = federation_settings(rounds=1)
    old, new = np.random.default_rng(0).standard_normal((2, 1_500_000), np.float32)
    new[-1] = last
    bucket.create("model", dump({"w": old}, {}))
    data = dump({"w": new}, METADATA)
    bucket.create(str(key), data)
    model = open_weights(bucket, "model")
    serial = validate_answer(bucket, study_settings, study_settings.declared("birch"), key, model, workers=1)
    parallel = validate_answer(bucket, study_settings, study_settings.declared("birch"), key, model, workers=3)
    assert serial == parallel
    if np.isnan(last):
        assert parallel.code == "non-finite"
    else:
        assert parallel.update.sha256 == sha256(data)
        assert parallel.update.norm == pytest.approx(np.linalg.norm(new.astype(np.float64) - old), rel=1e-12)


def is_valid_update(data: bytes) -> bool:
    """Decide independently whether `data` is a valid update of FIRST. Duplicate header keys are invalid."""
    try:
        arrays = {name: _decode_tensor(entry) for name, entry in safetensors.deserialize(data)}
        header = json.loads(_header_bytes(data), object_pairs_hook=_reject_duplicates)
        if "__metadata__" not in header:
            return False
    except safetensors.SafetensorError, ValueError, KeyError:
        return False
    shapes = {name: array.shape for name, array in arrays.items()}
    if shapes != SHAPES or not _metadata_fits(data):
        return False
    largest = float(np.finfo(np.float32).max)
    with np.errstate(invalid="ignore"):  # casting a signalling NaN would warn
        floating = [array.astype(np.float64) for array in arrays.values() if array.dtype.kind == "f"]
    if len(floating) != len(arrays):
        return False
    return all(np.all(np.abs(array) <= largest) for array in floating)  # also false for NaN


def _header_bytes(data: bytes) -> bytes:
    """Return a safetensors file's JSON header, which follows the 8 bytes that state its length."""
    length = int.from_bytes(data[:8], "little")
    return data[8 : 8 + length]


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("duplicate key")
    return fields


def _metadata_fits(data: bytes) -> bool:
    header = json.loads(_header_bytes(data))
    metadata = header.get("__metadata__", {})
    if "metrics" in metadata:  # this federation has not agreed to share metrics
        return False
    return all(metadata.get(name) == value for name, value in METADATA.items())


def _decode_tensor(entry: dict[str, Any]) -> np.ndarray[Any, Any]:
    data = bytes(entry["data"])
    shape = tuple(entry["shape"])
    if entry["dtype"] == "BF16":  # a bfloat16 is the upper half of a float32
        return (np.frombuffer(data, "<u2").astype("<u4") << 16).view("<f4").reshape(shape)
    dtype = {"F64": "<f8", "F32": "<f4", "F16": "<f2"}.get(entry["dtype"])
    if dtype is None:
        return np.zeros(shape, np.int8)  # the values do not matter: any non-floating tensor makes the update invalid
    return np.frombuffer(data, dtype).reshape(shape)


@cache
def published_settings() -> bytes:
    return federation_settings(rounds=1).to_bytes()


@pytest.mark.lengthy
@settings(max_examples=100)
@given(hostile.corrupted_documents(published_settings()))
def test_malformed_settings_raise_only_known_errors(data: bytes):
    federation = Federation(federation_settings(rounds=1)).start()
    federation.parent_bucket.replace("orchard/public/federation.json", data)
    federation.inboxes = InboxesAtAnyUrl(federation.inboxes)
    before = contents(federation.parent_bucket)
    assert federation.events
    for event in list(federation.events):
        with suppress(FedbucketError):  # any other error fails the test, also inside a group
            parent_rounds.handle(federation.parent, event)
    after = contents(federation.parent_bucket)
    assert {key: after[key] for key in before} == before


class InboxesAtAnyUrl(dict[str, Bucket]):
    """A mapping of inboxes that returns an empty bucket for any unknown URL, which corrupted settings may contain."""

    def __missing__(self, url: str) -> Bucket:
        return Bucket(Clock())


def assert_key_is_ignored(key: str):
    federation = Federation(federation_settings(rounds=1)).start()
    before = contents(federation.parent_bucket)
    parent_rounds.handle(federation.parent, ObjectCreated("parent", key, "event"))
    assert contents(federation.parent_bucket) == before


@pytest.mark.parametrize("key", hostile.PATHS)
def test_malicious_key_is_ignored(key: str):
    assert_key_is_ignored(key)


@pytest.mark.lengthy
@given(st.text())
def test_arbitrary_key_is_ignored(key: str):
    assert_key_is_ignored(key)
