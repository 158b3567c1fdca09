"""A table exported as several files is refused if its folder or bucket prefix may have stale or missing parts."""

import json
import time
from dataclasses import replace

import pytest

import emulation
from fedbucket.client.data import fetch
from fedbucket.extras import wrap_user_errors
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol.errors import FedbucketError, TaskError
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.tables.formats.provenance import read_object_digest
from fedbucket.tables.formats.sources import list_shards

ROWS = "a,b\n1,2\n"
OLD = "part-0-tid-1-x.csv"
NEW = "part-0-tid-2-x.csv"
# A finished Databricks export. Job N writes the marker _started_N, then parts with "tid-N" in their names, and finally
# _committed_N, which lists the parts that the job added and removed.
CLEAN = {f"t/{NEW}": ROWS, "t/_started_2": "", "t/_committed_2": json.dumps({"added": [NEW], "removed": [OLD]})}
# For each case, the folder to read, and the contents of all files by path.
STALE = {
    "failed job": ("t", CLEAN | {"t/_started_3": "", "t/part-0-tid-3-x.csv": ROWS}),
    "failed attempt": ("t", CLEAN | {"t/part-0-tid-2-y.csv": ROWS}),
    "overwritten": ("t", CLEAN | {f"t/{OLD}": ROWS}),
    "running job": ("t", {"t/a.csv": ROWS, "t/_temporary/0/task/b.csv": ROWS}),
    # Hudi, Delta and Iceberg tables keep the files of their earlier versions. Each is recognised by its metadata.
    "hudi": ("t", {"t/a.csv": ROWS, "t/.hoodie/hoodie.properties": "x"}),
    "hudi within": ("t", {"t/u/a.csv": ROWS, "t/u/.hoodie/hoodie.properties": "x"}),
    "delta partition": ("t/y=1/m=2", {"t/y=1/m=2/a.csv": ROWS, "t/_delta_log/0.json": "{}"}),
    "delta within": ("t", {"t/u/a.csv": ROWS, "t/u/_delta_log/0.json": "{}"}),
    "iceberg data": ("t/data", {"t/data/a.csv": ROWS, "t/metadata/1.metadata.json": "{}"}),
}


@pytest.fixture(scope="module")
def bucket():
    with emulation.gcs() as variables, pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        make_bucket("gs://exports")
        yield open_store("gs://exports").with_any_names()


@pytest.fixture(params=["folder", pytest.param("bucket", marks=pytest.mark.lengthy)])
def write_export(request, tmp_path):
    """A function that writes `files` to a folder or a bucket, and returns the local path of the table `name`."""

    def in_folder(name, files):
        for path, content in files.items():
            (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / path).write_text(content)
        return tmp_path / name

    def in_bucket(name, files):
        store = request.getfixturevalue("bucket")
        for path, content in files.items():
            store.create(f"{tmp_path.name}/{path}", content.encode())
        return fetch(store, f"{tmp_path.name}/{name}", tmp_path)

    if request.param == "folder":
        return in_folder
    return in_bucket


@pytest.mark.parametrize("case", STALE)
def test_stale_parts_are_refused_with_a_remedy(write_export, case):
    with pytest.raises(TaskError, match="export"):
        list_shards(write_export(*STALE[case]))


def test_stray_marker_does_not_block_a_clean_export(write_export):
    stray_marker = {"t/_started_3": ""}  # job 3 never committed, but it wrote no part either
    export = write_export("t", CLEAN | stray_marker)
    assert [shard.name for shard in list_shards(export)] == [NEW]


def test_the_footer_of_an_unchanged_object_is_read_once(monkeypatch, tmp_path):
    store = MemoryStore(time.time, f"memory://{tmp_path.name}")
    versions_read = []
    store.create("a.parquet", bytes(20))
    monkeypatch.setattr(store, "read_into", lambda key, offset, buffer, version: versions_read.append(version))
    info = store.stat("a.parquet")
    for object_info in (info, info, replace(info, version="other")):
        read_object_digest(store, object_info)
    assert versions_read == [info.version, "other"]


def test_running_out_of_memory_is_a_plain_error():
    with pytest.raises(FedbucketError, match="memory"), wrap_user_errors():
        bytearray(2**60)
