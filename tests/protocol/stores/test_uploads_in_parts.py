"""An object that is too large for one request goes in parts, and Cloud Storage checks what it has received."""

import os

import pytest
from requests import Session

from fedbucket.protocol.errors import DifferentContent, StoreError
from fedbucket.protocol.stores import ANY_SIZE, exists, open_store, put
from fedbucket.protocol.stores.parts import PART
from fedbucket.protocol.stores.s3 import S3Store
from tests.support.servers.emulators import running
from tests.support.stores.behind import open_with_sdk

pytestmark = pytest.mark.lengthy
CONTENT = os.urandom(PART + 1000)


def test_s3_gets_no_request_beyond_its_limit(monkeypatch):
    assert S3Store.largest_put <= 5 * 2**30
    monkeypatch.setattr(S3Store, "largest_put", PART)
    monkeypatch.setattr(S3Store, "_put", lambda *_: pytest.fail("S3 refuses so large a PutObject"))
    with running("s3") as url:
        open_with_sdk(url).make()
        store = open_store(url)
        version = store.create("update", CONTENT)
        assert store.read("update", version, limit=ANY_SIZE) == CONTENT
        put(store, "update", CONTENT)
        with pytest.raises(DifferentContent):
            put(store, "update", CONTENT[::-1])


def test_cloud_storage_creates_no_object_from_a_damaged_part(monkeypatch):
    send = Session.send

    def flip_one_bit(session, request, **options):
        if request.headers.get("Content-Range", "").startswith("bytes 0-"):
            request.body = bytes([CONTENT[0] ^ 1]) + CONTENT[1:PART]
        return send(session, request, **options)

    with running("gcs") as url:
        open_with_sdk(url).make()
        store = open_store(url)
        with store.writer("intact", len(CONTENT)) as out:
            out.write(CONTENT)
        monkeypatch.setattr(Session, "send", flip_one_bit)
        with pytest.raises(StoreError), store.writer("damaged", len(CONTENT)) as out:
            out.write(CONTENT)
        assert store.read("intact", limit=ANY_SIZE) == CONTENT
        assert not exists(store, "damaged")
