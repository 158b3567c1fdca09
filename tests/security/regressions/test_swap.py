"""An object that is replaced where its store lets it: never does the global model hold what nobody admitted."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedbucket.aggregator import rounds
from fedbucket.aggregator.inspection import verify
from fedbucket.aggregator.rounds import Parent
from fedbucket.aggregator.strategies import mean, robust
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import CohortUnreadable, VersionMismatch
from fedbucket.protocol.records import Cohort, Receipt
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.weights import layout
from tests.security.regressions import swap
from tests.support.patience import PATIENCE
from tests.support.settings import federation_settings
from tests.support.stores.watched import WatchedStore

ROOT = Path(__file__).parents[3]
CLIENTS = ("alder", "birch", "cedar", "damson", "elder")
STRATEGIES: Mapping[str, Mapping[str, Any]] = {
    "fedavg": {},
    "fedavg in two passes": {"stop": {"tolerance": 1e-9}},
    "median": {"strategy": {"name": "median"}},
    "trimmed-mean": {"strategy": {"name": "trimmed-mean", "byzantine": 1}},
    "multi-krum": {"strategy": {"name": "multi-krum", "byzantine": 1, "select": 4}},
    "fedadam": {"strategy": {"name": "fedadam", "learning_rate": 0.1}},
}
MODEL = {"left": np.zeros(12, np.float32), "right": np.full(12, 100, np.float32)}
ATTACKED = keys.Answer("orchard", "birch", 0)


@pytest.mark.lengthy
def test_the_case_stands_as_a_program_of_its_own() -> None:
    done = subprocess.run(
        [sys.executable, "-m", swap.__name__], cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE, check=True
    )
    assert json.loads(done.stdout) == {
        "case": "swap",
        "claimed": 0,
        "seen": 0,
        "control": len(swap.WAYS),
        "refused_by": "CohortUnreadable",
    }


def file_of(client: str, order: list[str] | None = None) -> bytes:
    """Return a sound update; another `order` of its bytes in the header makes it say what no bound would admit."""
    shapes = {name: ("F32", array.shape) for name, array in MODEL.items()}
    header = layout.encode_header(shapes, {"federation": "orchard", "round": "0", "client": client}, order)
    moved = 0.01 * (1 + CLIENTS.index(client))
    return header + b"".join((MODEL[name] + np.float32(moved)).tobytes() for name in ("left", "right"))


def not_finite(sound: bytes) -> bytes:
    return sound[: -4 * 12] + np.full(12, np.nan, "<f4").tobytes()


def mislabelled(sound: bytes) -> bytes:
    evil = file_of("birch", ["right", "left"])
    assert len(evil) == len(sound)
    assert evil != sound
    return evil


@pytest.fixture(autouse=True)
def short_stripes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let every update be read in several requests."""
    monkeypatch.setattr(mean, "STRIPE_ELEMENTS", 8)
    monkeypatch.setattr(robust, "GATHERED", 8 * len(CLIENTS))
    monkeypatch.setattr(os, "fsync", lambda file: None)  # what a loss of power leaves is no question here


def federation(bucket: FileStore, settings: FederationSettings) -> None:
    rounds.start(bucket, settings, layout.dump(MODEL, {"federation": "orchard", "round": "0"}))
    for client in CLIENTS:
        bucket.create(str(keys.Answer("orchard", client, 0)), file_of(client))


def close_round(store: Store) -> bytes | None:
    """Record and aggregate; return the next model, or None where the replaced update was rejected or an error named."""
    parent = Parent(store, lambda url: store, time_limit=0)
    try:
        for client in CLIENTS:
            rounds.record(parent, keys.Answer("orchard", client, 0))
        receipt = str(keys.Receipt("orchard", 0, "birch"))
        if Receipt.from_bytes(store.read(receipt), receipt).outcome == "rejected":
            return None
        rounds.aggregate(parent, "orchard", 0, "event")
    except (CohortUnreadable, VersionMismatch) as error:
        if str(ATTACKED) not in str(error):
            raise
        return None
    return store.read(str(keys.Model("orchard", 1)))


def moments(bucket: FileStore, act: Callable[[], None], at: int) -> tuple[WatchedStore, Iterator[int]]:
    """Return the bucket for the parent, who is interrupted by `act` before request `at` for the attacked update."""
    seen: list[str] = []

    def before(call: str) -> int:
        if call == f"read_into {ATTACKED}":
            if len(seen) == at:
                act()
            seen.append(call)
        return 0

    return WatchedStore(bucket, before, lambda number: None), iter(seen)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("strategy", "evil"), [*((strategy, not_finite) for strategy in STRATEGIES), ("fedavg", mislabelled)]
)
def test_an_update_replaced_before_any_request_is_an_error_that_names_it_or_changes_nothing(
    strategy: str, evil: Callable[[bytes], bytes], tmp_path: Path
) -> None:
    settings = federation_settings(
        CLIENTS, rounds=1, quorum=5, inboxes=False, round={"max_update_norm": 1.0}, **STRATEGIES[strategy]
    )
    federation(FileStore(tmp_path / "honest"), settings)
    store, requests = moments(FileStore(tmp_path / "honest"), lambda: None, 0)
    honest = close_round(store)
    assert honest is not None
    refused = 0
    for at in range(len(list(requests))):
        bucket = FileStore(tmp_path / str(at))
        federation(bucket, settings)
        with swap.mapped(bucket.root / str(ATTACKED)) as write:
            made = close_round(moments(bucket, lambda write=write: write(evil(file_of("birch"))), at)[0])
        refused += made is None
        assert made in (None, honest)
    assert refused > at / 2


def closed(folder: Path) -> FileStore:
    """Return a bucket with a round that was closed."""
    bucket = FileStore(folder)
    federation(bucket, federation_settings(CLIENTS, rounds=2, quorum=5, inboxes=False))
    assert close_round(bucket) is not None
    return bucket


def verdict(bucket: FileStore) -> str:
    return next(verify(bucket, "orchard")).verdict


@pytest.mark.parametrize("way", swap.WAYS)
@pytest.mark.parametrize("key", [ATTACKED, keys.Model("orchard", 1)], ids=["update", "model"])
def test_verify_finds_what_was_replaced_after_the_round(
    way: Any, key: keys.Answer | keys.Model, tmp_path: Path
) -> None:
    bucket = closed(tmp_path)
    assert verdict(bucket) == "good"
    with way(bucket.root / str(key)) as write:
        write(not_finite(bucket.read(str(key))))
        assert verdict(bucket) == "bad"


def test_verify_finds_a_cohort_that_names_another_update_than_was_admitted(tmp_path: Path) -> None:
    bucket = closed(tmp_path / "first")
    key = str(keys.Cohort("orchard", 0))
    cohort = Cohort.from_bytes(bucket.read(key), key)
    evil = FileStore(tmp_path / "second")
    federation(evil, federation_settings(CLIENTS, rounds=2, quorum=5, inboxes=False))
    with swap.in_place(evil.root / str(ATTACKED)) as write:
        write(not_finite(file_of("birch")))
    members = [each.model_copy(update={"sha256": sha256(evil.read(each.key))}) for each in cohort.members]
    evil.create(key, cohort.model_copy(update={"members": tuple(members)}).to_bytes())
    for client in CLIENTS:
        receipt = str(keys.Receipt("orchard", 0, client))
        evil.create(receipt, bucket.read(receipt))
    rounds.aggregate(Parent(evil, lambda url: evil, time_limit=0), "orchard", 0, "event")
    assert verdict(evil) == "bad"


def test_a_folder_that_is_copied_between_admission_and_averaging_goes_on_to_the_same_bytes(tmp_path: Path) -> None:
    bucket = FileStore(tmp_path / "first")
    federation(bucket, federation_settings(CLIENTS, rounds=2, quorum=5, inboxes=False))
    for client in CLIENTS:
        rounds.record(Parent(bucket, lambda url: bucket, time_limit=0), keys.Answer("orchard", client, 0))
    shutil.copytree(bucket.root, tmp_path / "second", copy_function=shutil.copyfile)
    copy = FileStore(tmp_path / "second")
    assert copy.stat(str(ATTACKED)).version != bucket.stat(str(ATTACKED)).version
    assert close_round(copy) == close_round(bucket)
    assert [verdict(copy), verdict(bucket)] == ["good", "good"]
