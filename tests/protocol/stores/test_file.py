"""Guarantees of `file://` beyond the store contract.

The store writes an object into its folder .tmp, hard-links the file to its key, and removes the temporary name. An
object's *version* consists of the file's inode, ctime, mtime and size.
"""

from __future__ import annotations

import errno
import os
import resource
import shutil
import stat
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from fedbucket.protocol.errors import AccessDenied, AlreadyExists, NotFound, StoreError, VersionMismatch
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.stores.file import FileStore
from tests.support.stores.contract import METHODS, NOT_KEYS, stream, write_and_fail


@pytest.fixture
def store(tmp_path: Path) -> FileStore:
    return FileStore(tmp_path / "buckets" / "parent")


def test_unreadable_file_raises_access_denied(store: FileStore, monkeypatch: pytest.MonkeyPatch) -> None:
    store.create("a", b"data")

    def denied(*_: object, **__: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(Path, "open", denied)  # chmod would not do, because the tests may run as root
    with pytest.raises(AccessDenied, match="Permission denied; ask its owner for read permission"):
        store.read("a")


def tree(folder: Path) -> dict[str, bytes | None]:
    """Everything below a folder: files with their bytes, folders with None."""
    return {
        path.relative_to(folder).as_posix(): path.read_bytes() if path.is_file() else None for path in folder.rglob("*")
    }


def test_an_object_is_a_plain_file_that_others_may_read(store: FileStore) -> None:
    store.create("a/b.json", b"{}\n")
    stream(store, "a/c.bin", b"data")
    allowed_bits = ~current_umask()
    assert (store.root / "a/b.json").read_bytes() == b"{}\n"
    assert (store.root / "a/c.bin").read_bytes() == b"data"
    for name in ("a/b.json", "a/c.bin"):
        status = (store.root / name).stat()
        assert stat.S_IMODE(status.st_mode) == 0o666 & allowed_bits
        assert status.st_nlink == 1
    assert stat.S_IMODE((store.root / "a").stat().st_mode) == 0o777 & allowed_bits


def current_umask() -> int:
    mask = os.umask(0)  # the mask can be read only by setting it
    os.umask(mask)
    return mask


def test_no_temporary_file_is_left_by_success_or_failure(store: FileStore) -> None:
    store.create("a", b"data")
    stream(store, "b", b"data")
    with pytest.raises(AlreadyExists):
        stream(store, "a", b"data")
    with pytest.raises(ZeroDivisionError), store.writer("c", 4) as out:
        write_and_fail(out)
    with pytest.raises(StoreError), store.writer("d", 4) as out:
        out.write(b"12345")  # one byte more than announced
    assert tree(store.root) == {".tmp": None, "a": b"data", "b": b"data"}


def test_full_disk_raises_and_leaves_no_files(store: FileStore) -> None:
    store.create("a", b"data")
    with limited_file_size(1000):
        for write in (store.create, partial(stream, store)):
            with pytest.raises(StoreError, match=r"b/c in file://.*was not written: .*free some disk space"):
                write("b/c", bytes(1001))
    assert tree(store.root) == {".tmp": None, "a": b"data"}
    assert store.create("b/c", bytes(1001))


@contextmanager
def limited_file_size(limit: int) -> Iterator[None]:
    """Simulate a full disk by limiting this process's file size, which needs no root privileges."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_reading_makes_no_folder(store: FileStore) -> None:
    with pytest.raises(NotFound):
        store.read("a")
    assert list(store.list("")) == []
    assert list(store.list("a/b")) == []
    assert list(store.folders()) == []
    assert not store.root.exists()


def test_keys_cannot_escape_the_folder(store: FileStore) -> None:
    store.create("a/b", b"inside")
    outside = store.root.parent
    (outside / "x").write_bytes(b"outside")
    (store.root / ".tmp" / "x").write_bytes(b"hidden")
    before = tree(outside)
    for key in [*NOT_KEYS, str(outside / "x"), f"../{store.root.name}/a/b"]:
        for method in METHODS.values():
            with pytest.raises(ValueError, match="not a key"):
                method(store, key)
        with pytest.raises(ValueError, match="not a key prefix"):
            list(store.list(key))
    assert tree(outside) == before
    assert [info.key for info in store.list("")] == ["a/b"]


def test_object_cannot_be_used_as_a_folder(store: FileStore) -> None:
    store.create("a", b"data")
    for key in ("a/b", "a/b/c"):
        with pytest.raises(StoreError, match="expected a folder"):
            store.create(key, b"data")
    assert tree(store.root) == {".tmp": None, "a": b"data"}


def test_copy_keeps_ages_but_changes_versions(store: FileStore, tmp_path: Path) -> None:
    version = store.create("a/b", b"data")
    shutil.copytree(store.root, tmp_path / "copy")
    copy = FileStore(tmp_path / "copy")
    with pytest.raises(VersionMismatch):
        copy.read("a/b", version)
    assert copy.stat("a/b").created == store.stat("a/b").created


@pytest.mark.parametrize("renamed", [False, True], ids=["in place", "renamed over"])
def test_version_changes_despite_restored_size_and_times(store: FileStore, renamed: bool) -> None:
    version = store.create("a", b"first")
    path = store.root / "a"
    before = path.stat()
    target = path.with_name("other") if renamed else path
    time.sleep(0.02)  # older kernels take file times from a coarse clock, so wait for its next tick
    target.write_bytes(b"other")
    os.utime(target, ns=(before.st_atime_ns, before.st_mtime_ns))
    target.replace(path)
    assert path.stat().st_mtime_ns == before.st_mtime_ns
    assert path.stat().st_size == before.st_size
    with pytest.raises(VersionMismatch):
        store.read("a", version)


def test_version_is_stable_from_creation(store: FileStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Removing the temporary hard link must not make the object look replaced to a concurrent reader."""
    link = os.link

    def link_and_wait(source: Path, target: Path) -> None:
        link(source, target)
        seen.append(pool.submit(lambda: store.stat("a").version))
        time.sleep(0.03)  # let the reader start while the temporary link still exists

    seen: list[Future[str]] = []
    monkeypatch.setattr(os, "link", link_and_wait)
    with ThreadPoolExecutor(1) as pool:
        version = store.create("a", b"data")
        assert seen[0].result() == version


def test_hard_linked_file_is_readable(store: FileStore) -> None:
    store.create("a", b"data")
    (store.root / "b").hardlink_to(store.root / "a")
    assert store.read("b", store.stat("b").version) == b"data"


def test_creation_times_come_from_the_store(tmp_path: Path) -> None:
    store = FileStore(tmp_path, clock=lambda: 1234.5)
    store.create("a", b"")
    assert (tmp_path / "a").stat().st_mtime == 1234.5
    assert store.stat("a").created == store.stat("a").now == 1234.5


class Overwriting:
    """A buffer that overwrites the source file when `read_into` slices the buffer, just before filling it."""

    def __init__(self, path: Path, size: int, data: bytes) -> None:
        self.path = path
        self.buffer = memoryview(bytearray(size))
        self.data = data

    def __len__(self) -> int:
        return len(self.buffer)

    def __getitem__(self, part: slice) -> memoryview:
        self.path.write_bytes(self.data)
        return self.buffer[part]


@pytest.mark.parametrize("other", [b"other", b"of another length"])
def test_an_object_overwritten_while_it_is_read_is_an_error(store: FileStore, other: bytes) -> None:
    version = store.create("a", b"first")
    for pinned in (version, None):
        with pytest.raises(VersionMismatch):
            store.read_into("a", 0, Overwriting(store.root / "a", 5, other), pinned)  # type: ignore[arg-type]
        (store.root / "a").unlink()
        store.create("a", b"first")


@pytest.mark.parametrize("name", ["plain", "with space", "ünïcode", "100%", "a#b", "a?b", "a+b"])
def test_the_url_of_a_folder_opens_it(tmp_path: Path, name: str) -> None:
    store = FileStore(tmp_path / name)
    store.create("a", b"data")
    reopened = open_store(store.url)
    assert reopened.read("a") == b"data"
    assert reopened.url == store.url


def test_listing_skips_an_object_removed_meanwhile(tmp_path: Path) -> None:
    store = FileStore(tmp_path)
    for key in ("a", "b", "c"):
        store.create(key, b"data")
    listing = store.list("")
    listed = [next(listing).key]
    store.remove("b")
    assert listed + [info.key for info in listing] == ["a", "c"]
