"""Which results `StepView` may cache, and which it must request from the store again.

A step is one unit of a party's work, such as handling one event. Each step has its own view, and the views share a
`ContentCache`. A version is forgeable if the object's content can change while the version stays the same.
"""

from dataclasses import replace
from itertools import count

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.errors import NotFound, ObjectTooLarge, StoreError, VersionMismatch
from fedbucket.protocol.stores import exists
from fedbucket.protocol.stores.cached import SMALL_OBJECT, ContentCache, StepView, locate
from fedbucket.protocol.stores.memory import MemoryStore
from tests.support.stores.watched import CountingStore, Crash, CrashingStore


@pytest.fixture
def store():
    store = MemoryStore(count().__next__)  # a clock that advances by one second per reading
    store.create("a", b"first")
    return store


def read_range(view, key, offset=0, length=5):
    """Read a range of bytes from the version of the object that the view knows."""
    content = bytearray(length)
    view.read_into(key, offset, memoryview(content), locate(view, key).version)
    return bytes(content)


def test_a_later_step_confirms_the_version_and_downloads_nothing(store):
    log = Crash()  # without arguments, it only records the store's calls
    cache = ContentCache()
    for _ in range(2):
        view = StepView(CrashingStore(store, log), cache)
        assert read_range(view, "a", offset=1, length=2) == b"ir"
        assert view.read("a") == b"first"
    assert log.calls == ["stat a", "read_into a", "stat a"]


@pytest.mark.parametrize("read", [read_range, StepView.read])
def test_a_later_step_sees_a_replaced_or_removed_object(store, read):
    cache = ContentCache()
    version = store.stat("a").version
    assert read(StepView(store, cache), "a") == b"first"
    store.replace("a", b"other")
    assert read(StepView(store, cache), "a") == b"other"
    with pytest.raises(VersionMismatch):
        StepView(store, cache).read("a", version)
    store.remove("a")
    with pytest.raises(NotFound):
        read(StepView(store, cache), "a")


def test_absence_listings_and_the_clock_are_not_cached(store):
    view = StepView(store, ContentCache())
    assert not exists(view, "b")
    assert len(list(view.list(""))) == 1
    before = view.stat("a").now
    store.create("b", b"")
    assert exists(view, "b")
    assert len(list(view.list(""))) == 2
    assert view.stat("a").now > before


def test_content_with_a_forgeable_version_is_not_cached():
    class Forgeable(MemoryStore):
        def stat(self, key):
            return replace(super().stat(key), version="same", forgeable=True)

        def read_into(self, key, offset, buffer, version=None):
            super().read_into(key, offset, buffer)

    store = Forgeable(lambda: 0.0)
    view = StepView(store, ContentCache())
    for content in (b"first", b"other"):
        store.replace("a", content)
        assert read_range(view, "a") == content


@pytest.mark.parametrize("read", [read_range, StepView.read])
@pytest.mark.parametrize("key", [keys.MaskingKey("valley.a"), keys.SigningKey("valley"), keys.Checkpoint("a", 0, 0)])
def test_keys_and_checkpoints_are_not_kept(store, key, read):
    view = StepView(store, ContentCache())
    view.create(str(key), b"first")
    assert read(view, str(key)) == b"first"
    store.remove(str(key))
    with pytest.raises(NotFound):
        read(view, str(key))


def test_limits_apply_to_cached_content(store):
    view = StepView(store, ContentCache())
    read_range(view, "a")
    with pytest.raises(ObjectTooLarge):
        view.read("a", limit=4)
    with pytest.raises(StoreError):
        read_range(view, "a", offset=1)  # ends beyond the object's five bytes


def test_a_large_object_is_streamed(store):
    content = b"start" + bytes(SMALL_OBJECT) + b"end.."
    store.create("large", content)
    counting = CountingStore(store)
    view = StepView(counting, ContentCache())
    assert read_range(view, "large") == b"start"
    assert read_range(view, "large", offset=len(content) - 5) == b"end.."
    assert counting.asked < SMALL_OBJECT / 10  # the bytes requested from the store
    assert view.read("large") == content


def test_an_evicted_object_is_read_by_ranges(store):
    counting = CountingStore(store)
    view = StepView(counting, ContentCache(capacity=15_000))
    for key in ("b", "c"):
        store.create(key, key.encode() * 10_000)
    for key in ("b", "c", "b", "c"):
        assert read_range(view, key) == key.encode() * 5
    # Both objects are downloaded whole, and "c" evicts "b". The second read of "b" then requests only its 5 bytes.
    assert counting.asked == 2 * 10_000 + 5
