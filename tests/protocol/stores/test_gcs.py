"""`gs://` with servers other than Google's own."""

import os
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from fedbucket.protocol.stores import open_store
from tests.support.servers.emulators import running
from tests.support.stores.behind import open_with_sdk
from tests.support.stores.contract import LARGE


def test_an_empty_object_may_have_no_size() -> None:
    with running("sizeless") as url:  # an emulator that omits the size of an empty object
        open_with_sdk(url).make()
        store = open_store(url)
        version = store.create("empty", b"")
        assert store.stat("empty").size == 0
        assert [(info.key, info.size) for info in store.list("")] == [("empty", 0)]
        assert store.read("empty", version) == b""


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda url: f"{url}/", id="trailing slash"),
        pytest.param(lambda url: url.removeprefix("http://"), id="no scheme"),
    ],
)
def test_emulator_address_is_normalized(change: Callable[[str], str], monkeypatch: pytest.MonkeyPatch) -> None:
    with running("gcs") as url:
        open_with_sdk(url).make()
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", change(os.environ["STORAGE_EMULATOR_HOST"]))
        store = open_store(url)
        store.create("a", b"data")
        with store.writer("large", LARGE) as out:
            out.write(bytes(LARGE))
        assert store.read("a") == b"data"
        assert [info.size for info in store.list("")] == [4, LARGE]


@pytest.mark.parametrize(
    ("events", "is_missing"), [(None, False), (["OBJECT_FINALIZE"], False), (["OBJECT_DELETE"], True)]
)
def test_a_trigger_must_cover_new_objects(events, is_missing, monkeypatch: pytest.MonkeyPatch) -> None:
    # A notification without event types is sent for all of them. OBJECT_FINALIZE is the event for a new object.
    notification = Mock(blob_name_prefix=None, event_types=events)
    with running("gcs") as url:
        store = open_store(url)
        monkeypatch.setattr(store._bucket, "list_notifications", lambda **_: [notification])
        monkeypatch.setattr(store, "_has_subscription", lambda topic: True)
        assert bool(store.find_missing_trigger("a")) == is_missing
