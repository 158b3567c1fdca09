"""With secure aggregation, the malicious uploads of one client, alder, do not stop the other clients."""

import json
import os
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.rounds import Parent
from fedbucket.client import rounds as client_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import NotFound, VersionMismatch
from fedbucket.protocol.records import Outcome, Receipt
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.weights import layout
from tests.security.regressions.swap import mapped
from tests.support.federations.arithmetic import model_file
from tests.support.federations.masked import FIVE_CLIENTS, MaskedFederation, masked_settings
from tests.support.stores.buckets import contents
from tests.support.stores.watched import WatchedStore

HONEST = list(FIVE_CLIENTS[1:])
UNMASK_ANSWER = keys.UnmaskAnswer("orchard", "alder", 0)


def after_uploads() -> MaskedFederation:
    """Return a federation of one round in which all clients have uploaded, and the parent has not run since."""
    federation = MaskedFederation(masked_settings(rounds=1)).start()
    for client in FIVE_CLIENTS:
        client_rounds.train(federation.client(client), "orchard", 0)
    return federation


def replace_upload(federation: MaskedFederation, key: keys.Key, data: bytes) -> None:
    """Replace an object, as if its client had uploaded this content."""
    federation.parent_bucket.remove(str(key))
    federation.parent_bucket.create(str(key), data)


@pytest.mark.parametrize("body", [None, "", "a" * 63, "A" * 64, "a" * 64 + "\n"])
def test_update_without_a_valid_body_digest_is_rejected(body: str | None) -> None:
    """The metadata field "body" is the SHA-256 of the masked update and its commitments, in lower-case hexadecimal."""
    federation = after_uploads()
    key = keys.Answer("orchard", "alder", 0)
    upload = federation.parent_bucket.read(str(key))
    metadata = {name: text for name, text in layout.layout_of(upload).metadata.items() if name != "body"}
    if body is not None:
        metadata["body"] = body
    replace_upload(federation, key, layout.dump(layout.load(upload), metadata))
    federation.offline.add("alder")
    federation.run()
    assert federation.summary(0).rejected == {"alder": "metadata"}
    assert federation.summary(0).averaged == tuple(HONEST)


@pytest.mark.parametrize("reads_before_swap", range(4))
def test_receipt_names_the_validated_bytes(
    reads_before_swap: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The update is replaced before one of the parent's reads, without a change of its timestamps."""
    monkeypatch.setattr(os, "fsync", lambda file: None)  # durability is not under test
    bucket = FileStore(tmp_path)
    key = keys.Answer("orchard", "alder", 0)
    for name, data in contents(after_uploads().parent_bucket).items():
        bucket.create(name, data)
    original = bucket.read(str(key))
    read_counter = count()
    with mapped(tmp_path / str(key)) as write:  # writes through a memory map

        def before(call: str) -> int:
            if call == f"read_into {key}" and next(read_counter) == reads_before_swap:
                write(original.replace(b'"body"', b'"none"'))  # the same size, but without a required field
            return 0  # `WatchedStore` passes this value to its second hook, which ignores it

        swapping_bucket = WatchedStore(bucket, before, after=lambda number: None)
        parent = Parent(swapping_bucket, lambda _: bucket, time_limit=0)
        # The parent may notice the swap or reject the update. If it accepts one, that must be the original.
        with suppress(VersionMismatch):
            parent_rounds.record(parent, key)
            receipt_key = str(keys.Receipt("orchard", 0, "alder"))
            update = Receipt.from_bytes(bucket.read(receipt_key), receipt_key).update
            assert update is None or update.sha256 == sha256(original)


def test_model_stays_trainable_after_a_corrupt_sum() -> None:
    """Masks hide which update corrupted a sum, and an infinite weight would end all training."""
    settings = masked_settings(rounds=1)
    initial_weights = {"layer.weight": np.zeros(3, np.float16)}
    federation = MaskedFederation(settings)
    parent_rounds.start(federation.parent_bucket, settings, model_file(settings, 0, initial_weights))
    for client in FIVE_CLIENTS:
        client_rounds.train(federation.client(client), "orchard", 0)
    key = keys.Answer("orchard", "alder", 0)
    upload = federation.parent_bucket.read(str(key))
    tensors = dict(layout.load(upload))
    tensors["masked"] = tensors["masked"] + np.uint64(2**62)  # moves the mean far beyond the range of float16
    replace_upload(federation, key, layout.dump(tensors, layout.layout_of(upload).metadata))
    federation.offline.add("alder")
    federation.run()
    assert federation.summary(0).averaged == FIVE_CLIENTS
    # The weights are limited to the largest finite float16.
    np.testing.assert_array_equal(layout.load(federation.models[1])["layer.weight"], np.finfo(np.float16).max)


def with_field(field: str, value: object) -> Any:
    """Return a function that sets one field in a JSON answer."""

    def set_field(answer: bytes) -> bytes:
        content = json.loads(answer)
        content[field] = value
        return json.dumps(content).encode()

    return set_field


@pytest.mark.parametrize(
    "change",
    [
        with_field("round", 7),
        with_field("federation", "vineyard"),
        with_field("client", "birch"),
        lambda answer: answer + b" " * 2**20,
        lambda _: b"[" * 100_000,
    ],
    ids=["round", "federation", "client", "huge", "deep"],
)
def test_invalid_answer_is_ignored(change: Any) -> None:
    federation = after_uploads()
    federation.sweep_parent()
    for client in FIVE_CLIENTS:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    replace_upload(federation, UNMASK_ANSWER, change(federation.parent_bucket.read(str(UNMASK_ANSWER))))
    parent_rounds.aggregate(federation.parent, "orchard", 0, "event")
    outcome_key = str(keys.Outcome("orchard", 0))
    outcome = Outcome.from_bytes(federation.parent_bucket.read(outcome_key), outcome_key)
    assert sorted(outcome.answers) == HONEST
    assert len(federation.models) == 2  # the initial model and the result of round 0


def test_harmless_complaint_excludes_nobody() -> None:
    """If birch were excluded after alder accuses it and goes offline, three clients would remain; the quorum is 4."""
    federation = MaskedFederation(masked_settings(rounds=2)).start()
    federation.deliver_until(keys.UnmaskTicket("orchard", 0))
    federation.events.clear()
    for client in FIVE_CLIENTS:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    complaint = json.loads(federation.parent_bucket.read(str(UNMASK_ANSWER)))
    complaint["shares"]["birch"] = None  # alder claims that birch sent it an invalid share
    replace_upload(federation, UNMASK_ANSWER, json.dumps(complaint).encode())
    federation.offline.add("alder")
    federation.run()
    assert federation.summary(0).averaged == FIVE_CLIENTS
    assert federation.summary(1).averaged == tuple(HONEST)


def test_broken_inbox_does_not_block_unmasking(monkeypatch: pytest.MonkeyPatch) -> None:
    federation = after_uploads()
    open_inbox = federation._open_inbox

    def open_all_but_alder(url: str) -> Store:
        if "alder" in url:
            raise NotFound(url)
        return open_inbox(url)

    monkeypatch.setattr(federation, "_open_inbox", open_all_but_alder)
    with pytest.raises(ExceptionGroup):
        federation.sweep_parent()
    for client in HONEST:
        client_rounds.unmask(federation.client(client), "orchard", 0)
    # Another call may take the round over only after the time limit of the call that failed.
    federation.clock.advance(federation.parent.time_limit)
    federation.sweep_parent()
    assert len(federation.models) == 2  # the initial model and the result of round 0
