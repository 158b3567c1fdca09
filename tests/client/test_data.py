"""Training data in a bucket are downloaded once per version."""

from pathlib import Path

import pytest

from fedbucket.client import data
from fedbucket.client.data import data_source, fetch
from fedbucket.protocol.errors import NotFound, SettingsError, VersionMismatch
from fedbucket.protocol.settings import GoogleInAzure
from tests.support.stores.buckets import Bucket, Clock
from tests.support.stores.watched import Crash, CrashingStore, Unavailable


@pytest.fixture(autouse=True)
def _own_scratch(tmp_path_factory, monkeypatch):
    """Another process with the same scratch folder could still be deleting a staged copy when `fetch` returns."""
    monkeypatch.setenv("FEDBUCKET_SCRATCH", str(tmp_path_factory.mktemp("scratch")))


@pytest.fixture
def bucket() -> Bucket:
    return Bucket(Clock())


def files(folder: Path) -> dict[str, bytes]:
    paths = [path for path in folder.rglob("*") if path.is_file()]
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}


def test_an_object_is_copied_under_its_own_name(bucket: Bucket, tmp_path: Path):
    bucket.create("cohort/2024/rows.csv", b"a,b")
    bucket.create("cohort/2024/rows.csv.gz", b"another")
    path = fetch(bucket, "cohort/2024/rows.csv", tmp_path)
    assert path.name == "rows.csv"
    assert path.read_bytes() == b"a,b"


@pytest.mark.parametrize("name", ["cohort", "cohort/"])
def test_a_prefix_is_copied_as_a_folder(bucket: Bucket, tmp_path: Path, name: str):
    for key in ("cohort/train/a.npy", "cohort/train/b.npy", "cohort/readme", "cohorts/other"):
        bucket.create(key, key.encode())
    assert files(fetch(bucket, name, tmp_path)) == {
        "train/a.npy": b"cohort/train/a.npy",
        "train/b.npy": b"cohort/train/b.npy",
        "readme": b"cohort/readme",
    }


def test_a_large_object_is_copied_whole(bucket: Bucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(data, "_BLOCK", 7)
    for size in (0, 6, 7, 8, 23):
        bucket.create(f"rows-{size}", bytes(range(size)))
        assert fetch(bucket, f"rows-{size}", tmp_path).read_bytes() == bytes(range(size))


def test_copy_is_readable_only_by_its_owner(bucket: Bucket, tmp_path: Path):
    bucket.create("rows", b"a,b")
    copy = fetch(bucket, "rows", tmp_path / "data")
    group_and_others = 0o077
    # `copy.parent` holds one version of the object, and `copy.parent.parent` holds the folders of all versions.
    for folder in (tmp_path / "data", copy.parent.parent):
        assert folder.stat().st_mode & group_and_others == 0


@pytest.mark.parametrize("name", ["rows/a", "rows"])
def test_copy_is_replaced_only_when_the_object_changes(bucket: Bucket, tmp_path: Path, name: str):
    bucket.create("rows/a", b"first")
    plan = Crash()  # only records the calls
    watched = CrashingStore(bucket, plan)
    first = fetch(watched, name, tmp_path)
    assert sum(call.startswith("read_into") for call in plan.calls) == 1
    assert fetch(watched, name, tmp_path) == first
    assert sum(call.startswith("read_into") for call in plan.calls) == 1  # no second download
    bucket.replace("rows/a", b"second")
    second = fetch(watched, name, tmp_path)
    assert list(files(tmp_path).values()) == [b"second"]
    assert second != first


def test_interrupted_copy_leaves_no_files(bucket: Bucket, tmp_path: Path):
    for key in ("rows/a", "rows/b"):
        bucket.create(key, key.encode())
    with pytest.raises(Unavailable):
        fetch(CrashingStore(bucket, Crash(at="read_into rows/b")), "rows", tmp_path)
    assert files(tmp_path) == {}
    assert len(files(fetch(bucket, "rows", tmp_path))) == 2


def test_an_object_replaced_while_it_is_copied_is_an_error(bucket: Bucket, tmp_path: Path):
    bucket.create("rows", b"first")

    class Replacing(Crash):
        def before(self, call: str) -> int:
            if call.startswith("read_into"):
                bucket.replace("rows", b"other")
            return super().before(call)

    with pytest.raises(VersionMismatch):
        fetch(CrashingStore(bucket, Replacing()), "rows", tmp_path)
    assert files(tmp_path) == {}


def test_error_names_the_missing_object(bucket: Bucket, tmp_path: Path):
    with pytest.raises(NotFound, match="data: there is no object rows in memory://, and none under rows/"):
        fetch(bucket, "rows", tmp_path)


def test_invalid_key_is_a_settings_error(bucket: Bucket, tmp_path: Path):
    with pytest.raises(SettingsError, match=r"data: memory:.*my rows: not a key"):
        fetch(bucket, "my rows", tmp_path)


def test_other_sources_are_passed_through(tmp_path: Path):
    # None of these names an existing file, or an object or a prefix within a cloud bucket.
    for text in ("gs://bucket", "az://account/container", "https://host/rows", "postgresql://host/rows", "rows.csv"):
        assert data_source(tmp_path, text, cache=tmp_path) == text
    assert data_source(tmp_path, "gs://bucket/rows", cache=None) == "gs://bucket/rows"  # downloads are off


def test_cross_cloud_bucket_uses_the_configured_identity(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    bucket = Bucket(Clock())
    bucket.create("rows.npz", b"rows")
    open_calls: list[tuple[object, ...]] = []

    def open_bucket(*arguments: object) -> Bucket:
        open_calls.append(arguments)
        return bucket

    monkeypatch.setattr(data, "open_store", open_bucket)
    identity = GoogleInAzure(trust="gcp-to-azure", bucket="az://account", tenant="tenant", client="client")
    local_path = data_source(tmp_path, "az://account/data/rows.npz", tmp_path / "copies", [identity])
    assert Path(local_path).read_bytes() == b"rows"
    assert open_calls == [("az://account/data", [identity])]
