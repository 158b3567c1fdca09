"""Large objects: slow links, Azure's add-only role, and S3's rules for Object Lock and multipart conflicts.

*Put Blob* is Azure's upload in a single request, as opposed to an upload in blocks. A proxy's `rule` returns (status,
error code) to refuse a request, or None to forward it.
"""

import base64
import errno
import hashlib
import io
import math
import os
import stat
import tempfile
import tracemalloc

import pytest
from botocore.config import Config

from fedbucket.protocol.errors import AlreadyExists, StoreError, StoreUnavailable
from fedbucket.protocol.stores import azure, exists, gcs, open_store, parts, retries, s3, spool
from tests.support.stores import contract
from tests.support.stores.backends import BACKENDS
from tests.support.stores.front import bucket_behind_proxy

DATA = os.urandom(9 * 2**20)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr(retries, "PAUSES", (0.01, 0.01))


@pytest.fixture
def streams_at_any_size(monkeypatch):
    """Make the Azure store spool even small streams to a temporary file, as it does with large ones."""
    monkeypatch.setattr(azure.AzureStore, "single", 0)


def set_timeouts(monkeypatch, connect, read):
    monkeypatch.setattr(retries, "PAUSES", ())
    for module in (gcs, s3):
        monkeypatch.setattr(module, "CONNECT", connect)
        monkeypatch.setattr(module, "READ", read)
    monkeypatch.setattr(s3, "_SETTINGS", s3._SETTINGS.merge(Config(connect_timeout=connect, read_timeout=read)))
    monkeypatch.setitem(gcs._NO_RETRY, "timeout", (connect, read))
    for options in (azure._CLIENT_OPTIONS, azure._TIMEOUTS):
        monkeypatch.setitem(options, "connection_timeout", connect)
        monkeypatch.setitem(options, "read_timeout", read)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.usefixtures("streams_at_any_size")
@pytest.mark.parametrize("cloud", ["gcs", "azure", "s3"])
def test_a_transfer_may_take_longer_than_every_timeout(cloud, monkeypatch):
    """Each direction takes over 4 s. The socket's send buffer (4 MiB on Linux) drains within the 3 s read timeout."""
    data = DATA * 3
    with bucket_behind_proxy(cloud) as proxy:
        set_timeouts(monkeypatch, connect=0.1, read=3.0)
        proxy.pause = 0.012  # seconds per 64 KiB
        store = open_store(proxy.url)
        store.create("created", data)
        contract.stream(store, "streamed", DATA)
        assert store.read("created") == data
        proxy.pause = 0
        assert store.read("streamed") == DATA


@pytest.mark.lengthy
@pytest.mark.parametrize("cloud", ["gcs", "azure", "s3"])
def test_an_upload_that_stalls_times_out(cloud, monkeypatch):
    with bucket_behind_proxy(cloud) as proxy:
        set_timeouts(monkeypatch, connect=0.3, read=0.5)
        proxy.pause = 5
        with pytest.raises(StoreUnavailable):
            open_store(proxy.url).create("a", DATA[: 8 * 2**20])


def add_only(request):
    """Refuse uploads in blocks, as Azure does for a role that may only add blobs."""
    if "comp=block" in request.path:
        return (403, "AuthorizationPermissionMismatch")
    return None


@pytest.mark.lengthy
def test_add_only_role_streams_70_mb_in_one_request():
    with bucket_behind_proxy("azure") as proxy:
        proxy.rule = add_only
        contract.stream(open_store(proxy.url), "model", DATA * 8)
        assert [method for method, _ in proxy.requests] == ["PUT"]
    # Measure memory without the proxy, which would hold a copy of the upload in this process.
    with BACKENDS["azure"].open(None) as bucket:
        tracemalloc.start()
        with bucket.store.writer("model", 12 * len(DATA)) as out:
            for _ in range(12):
                out.write(DATA)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak < 6 * len(DATA)
        assert contract.read_range(bucket.store, "model", 11 * len(DATA), len(DATA)) == DATA


@pytest.mark.usefixtures("streams_at_any_size")
def test_denied_block_upload_names_the_setting(monkeypatch):
    monkeypatch.setattr(azure, "PUT_BLOB_LIMIT", 10)
    with bucket_behind_proxy("azure") as proxy:
        proxy.rule = add_only
        with pytest.raises(StoreError, match="staged_blocks"):
            contract.stream(open_store(proxy.url), "model", bytes(11))


@pytest.mark.usefixtures("streams_at_any_size")
def test_object_just_above_azures_limit_names_the_setting(monkeypatch):
    assert azure.AzureStore.largest_put == 5000 * 2**20
    monkeypatch.setattr(azure.AzureStore, "largest_put", 10)
    monkeypatch.setattr(azure, "PUT_BLOB_LIMIT", 10)
    with bucket_behind_proxy("azure") as proxy:
        proxy.rule = add_only
        open_store(proxy.url).create("fits", bytes(10))
        with pytest.raises(StoreError, match="staged_blocks"):
            open_store(proxy.url).create("model", bytes(11))


@pytest.mark.usefixtures("streams_at_any_size")
def test_a_streamed_put_blob_is_sent_again_from_its_first_byte():
    with bucket_behind_proxy("azure") as proxy:
        faults = [(503, "ServerBusy")]
        proxy.rule = lambda request: faults.pop() if faults else None
        store = open_store(proxy.url)
        contract.stream(store, "a", DATA)
        assert store.read("a") == DATA
        assert faults == []


@pytest.mark.usefixtures("streams_at_any_size")
@pytest.mark.parametrize("denied", [False, True])
def test_a_streamed_put_blob_never_replaces_a_blob(denied):
    """Azure may answer 403 to an add-only role if the blob exists, so that too must raise AlreadyExists."""
    with bucket_behind_proxy("azure") as proxy:
        store = open_store(proxy.url)
        store.create("a", b"theirs")

        def refuse_denied_uploads(request):
            if denied and request.method == "PUT":
                return (403, "Denied")
            return None

        proxy.rule = refuse_denied_uploads
        with pytest.raises(AlreadyExists):
            contract.stream(store, "a", b"ours")
        assert store.read("a") == b"theirs"


@pytest.mark.usefixtures("streams_at_any_size")
def test_put_blob_survives_a_lost_response(monkeypatch):
    finish = azure._PutBlob.finish
    lost = [ConnectionResetError()]

    def finish_and_lose_the_answer(upload):
        finish(upload)
        raise lost.pop()

    monkeypatch.setattr(azure._PutBlob, "finish", finish_and_lose_the_answer)
    with BACKENDS["azure"].open(None) as bucket:
        contract.stream(bucket.store, "a", b"ours")
        assert bucket.store.read("a") == b"ours"
        assert lost == []


@pytest.mark.usefixtures("streams_at_any_size")
def test_uncommitted_blocks_do_not_prevent_a_put_blob():
    with BACKENDS["azure"].open(None) as bucket:
        # Announce a size that needs an upload in blocks, and abandon that upload after one block.
        bucket.store._upload("a", azure.PUT_BLOB_LIMIT + 1, "mark").send(b"x")
        contract.stream(bucket.store, "a", DATA)
        assert bucket.store.read("a") == DATA


@pytest.mark.parametrize("short_write", [False, True])
def test_a_spool_moves_to_memory_when_the_disk_is_full(short_write, monkeypatch):
    class SmallDisk(io.BytesIO):
        """Has room for five bytes. Beyond that, a write either fails or stores only the bytes that fit."""

        def write(self, data):
            if self.tell() + len(data) > 5 and not short_write:
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(data[: 5 - self.tell()])

    monkeypatch.setattr(spool, "TemporaryFile", lambda **_: SmallDisk())
    spooled = spool.Spool()
    for part in (b"abc", b"def", b"gh"):
        spooled.append(part)
    assert list(spooled.read_parts(3)) == [b"abc", b"def", b"gh"]
    assert spooled.rewind().read() == b"abcdefgh"


@pytest.mark.skipif(os.name != "posix", reason="Windows deletes the file when the process closes it")
def test_a_spool_is_private_and_has_no_name(tmp_path, monkeypatch):
    """It may hold a checkpoint, which has no noise. A file without a name ends with its process, also after a kill."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    spooled = spool.Spool()
    spooled.append(b"weights")
    descriptor = spooled.rewind().fileno()
    status = os.fstat(descriptor)
    is_inherited = os.get_inheritable(descriptor)
    names = list(tmp_path.iterdir())
    spooled.close()
    assert (status.st_nlink, stat.S_IMODE(status.st_mode)) == (0, 0o600)
    assert not is_inherited
    assert names == []


def test_s3_uploads_carry_the_md5_for_object_lock():
    def object_lock(request):
        digest = base64.b64encode(hashlib.md5(request.body).digest()).decode()
        is_refused = request.method == "PUT" and request.headers.get("content-md5") != digest
        return (400, "InvalidRequest") if is_refused else None

    with bucket_behind_proxy("s3") as proxy:
        proxy.rule = object_lock
        store = open_store(proxy.url)
        store.create("small", b"x")
        contract.stream(store, "large", DATA)
        assert store.read("small") == b"x"
        assert store.read("large") == DATA


@pytest.mark.lengthy
@pytest.mark.parametrize("rival_wins", [False, True])
def test_multipart_upload_restarts_after_a_conflict(rival_wins):
    with bucket_behind_proxy("s3") as proxy:
        store = open_store(proxy.url)
        conflicted = []

        def conflict_once(request):
            # Refuse every attempt to complete the first multipart upload, so that the store must start a second one.
            _, _, upload = request.path.partition("uploadId=")
            if request.method != "POST" or not upload:
                return None
            if not conflicted:
                conflicted.append(upload)
                if rival_wins:
                    store.create("a", b"theirs")
            if upload in conflicted:
                return (409, "ConditionalRequestConflict")
            return None

        proxy.rule = conflict_once
        if rival_wins:
            with pytest.raises(AlreadyExists):
                contract.stream(store, "a", DATA)
        else:
            contract.stream(store, "a", DATA)
        assert store.read("a") == (b"theirs" if rival_wins else DATA)
        part_count = math.ceil(len(DATA) / parts.PART)
        part_uploads = [path for _, path in proxy.requests if "partNumber" in path]
        assert len(part_uploads) == 2 * part_count
        assert "Uploads" not in store._client.list_multipart_uploads(Bucket=proxy.url.removeprefix("s3://"))


def test_listing_tells_a_missing_s3_key_from_a_denial():
    """S3 can answer 403 for a missing key too, so the store lists the key to find out whether it exists."""
    with bucket_behind_proxy("s3") as proxy:
        store = open_store(proxy.url)
        store.create("ab", b"")
        proxy.rule = lambda request: (403, "AccessDenied") if request.method == "HEAD" else None
        assert not exists(store, "a")
        with pytest.raises(StoreError, match="403"):
            exists(store, "ab")
