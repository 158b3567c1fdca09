"""The Cloud Storage emulator keeps large objects in a scratch folder."""

import shutil

import numpy as np
import psutil
import pytest

from fedbucket.local.emulators.storage import in_environment
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.local.emulators.stores.processes import gcs_emulator
from fedbucket.protocol.errors import StoreError
from fedbucket.protocol.stores import ANY_SIZE, exists, open_store, retries
from fedbucket.protocol.stores.gcs import connect
from fedbucket.protocol.stores.parts import PART
from fedbucket.scratch import VARIABLE, scratch_root

CONTENT = np.random.default_rng(0).bytes(PART + 1000)


@pytest.fixture
def emulator(tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, str(tmp_path))
    with gcs_emulator() as running, in_environment(running.environment):
        make_bucket("gs://large")
        yield running


@pytest.fixture
def store(emulator):
    return open_store("gs://large")


def measure_scratch():
    return sum(path.stat().st_size for path in scratch_root().rglob("*") if path.is_file())


def test_a_large_object_is_read_whole_by_range_and_as_a_copy(store):
    store.create("a", CONTENT)
    part = bytearray(300_001)
    store.read_into("a", 7, memoryview(part))
    assert part == CONTENT[7:300_008]
    assert store.read("a", limit=ANY_SIZE) == CONTENT
    bucket = connect().bucket("large")
    bucket.copy_blob(bucket.blob("a"), bucket, "b")
    assert bucket.blob("b").download_as_bytes() == CONTENT


def test_removal_overwriting_and_cancelling_free_the_disk(store):
    store.create("a", CONTENT)
    store.create("b", CONTENT)
    assert measure_scratch() == 2 * len(CONTENT)
    store.remove("a")
    connect().bucket("large").blob("b").upload_from_string(b"small")
    with pytest.raises(StoreError, match="announced"), store.writer("c", 2 * len(CONTENT)) as out:
        out.write(CONTENT)
    assert store.read("b") == b"small"
    assert measure_scratch() == 0


@pytest.mark.lengthy
def test_objects_take_no_memory_and_end_with_the_emulator(emulator, store):
    process = psutil.Process(emulator.pid)
    before = process.memory_info().rss
    for number in range(12):
        store.create(str(number), CONTENT)
    assert process.memory_info().rss - before < 6 * len(CONTENT)
    emulator.kill()
    assert list(scratch_root().iterdir()) == []


def test_a_disk_error_is_explained_and_creates_nothing(capfd, emulator, store, monkeypatch):
    monkeypatch.setattr(retries, "PAUSES", ())
    emulator.restart()  # so that its errors are captured
    make_bucket("gs://large")
    (folder,) = scratch_root().glob("*/files")
    shutil.rmtree(folder)
    with pytest.raises(StoreError):
        store.create("a", CONTENT)
    assert not exists(store, "a")
    assert VARIABLE in capfd.readouterr().err
