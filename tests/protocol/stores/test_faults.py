"""Faults between a cloud's SDK and its store: transient ones are retried, and lasting ones raise StoreUnavailable.

The proxy's `plan` lists a fault, or None, for each of the next requests. Its `always` is a lasting fault.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from threading import Thread

import pytest

from fedbucket.protocol.errors import AccessDenied, AlreadyExists, NotFound, Refused, StoreError, StoreUnavailable
from fedbucket.protocol.stores import PrunableStore, Writer, open_store, parts, retries
from fedbucket.protocol.stores.azure import AzureStore
from fedbucket.protocol.stores.cloud import CloudStore
from tests.support.servers import emulators
from tests.support.stores.backends import BACKENDS
from tests.support.stores.behind import open_with_sdk
from tests.support.stores.contract import read_range, stream
from tests.support.stores.faulty import (
    CUT,
    DENIED,
    DROPS,
    LOST,
    REFUSED,
    SHORT,
    STALLED,
    STATUSES,
    UNRANGED,
    Fault,
    FaultyProxy,
    faulty_proxy,
)

CLOUDS = [name for name in ("gcs", "azure", "s3") if name in BACKENDS]
SMALLEST_PART = {"gcs": 2**18, "azure": 2**18, "s3": 5 * 2**20}  # bytes
KEYS = ["a", "b/1", "b/2", "c/1"]


@dataclass(frozen=True)
class ProxiedStore:
    """A store behind a fault-injecting proxy, and data that need a two-part upload."""

    store: PrunableStore
    proxy: FaultyProxy
    data: bytes

    def succeed_with(self, fault: Fault, act: Callable[[int], object], expected: object) -> int:
        """Inject the fault at each request of `act` in turn, check the result, and return the number of requests.

        `act` is called once per position of the fault, with that position as its argument.
        """
        for position in range(100):
            self.proxy.plan.extend([None] * position + [fault])
            assert act(position) == expected, f"with {fault} at request {position}"
            if self.proxy.plan:  # the fault is unused, so it lay beyond the last request
                self.proxy.plan.clear()
                return position
        raise AssertionError("expected fewer than 100 requests")


@pytest.fixture(params=CLOUDS)
def proxied(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProxiedStore]:
    """Yield each cloud's store behind the proxy, with small upload parts and short pauses between retries."""
    monkeypatch.setattr(retries, "PAUSES", (0.01, 0.02))
    part = SMALLEST_PART[request.param]
    monkeypatch.setattr(parts, "PART", part)
    # `single` is the largest size that is buffered and sent in one request.
    monkeypatch.setattr(CloudStore, "single", part)
    monkeypatch.setattr(AzureStore, "single", part)
    # Upload to Azure in blocks. test_large_uploads.py tests the upload in a single Put Blob request.
    monkeypatch.setattr("fedbucket.protocol.stores.azure.PUT_BLOB_LIMIT", 0)
    with emulators.running(request.param) as url:
        open_with_sdk(url).make()
        environment = emulators.environment(request.param)
        (upstream,) = set(re.findall(r"http://[\d.]+:\d+", " ".join(environment.values())))
        with faulty_proxy(upstream) as proxy:
            for name, value in environment.items():
                monkeypatch.setenv(name, value.replace(upstream, proxy.url))
            first_part = bytes(range(256)) * (part // 256)
            yield ProxiedStore(open_store(url), proxy, first_part + b"and one part more")


@pytest.mark.sampled(cases=9)
@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [*STATUSES, *DROPS])
def test_reads_survive_a_fault_at_any_request(proxied: ProxiedStore, fault: Fault) -> None:
    for key in KEYS:
        proxied.store.create(key, b"0123456789")
    version = proxied.store.stat("a").version
    for act, expected in (
        (lambda _: proxied.store.read("a"), b"0123456789"),
        (lambda _: proxied.store.read("a", version), b"0123456789"),
        (lambda _: read_range(proxied.store, "a", 2, 3, version), b"234"),
        (lambda _: proxied.store.stat("a").size, 10),
        (lambda _: [info.key for info in proxied.store.list("")], KEYS),
        (lambda _: list(proxied.store.folders()), ["b", "c"]),
    ):
        assert proxied.succeed_with(fault, act, expected) > 0


@pytest.mark.sampled(cases=4)
@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [*STATUSES, *DROPS])
def test_writes_survive_a_fault_at_any_request(proxied: ProxiedStore, fault: Fault) -> None:
    """This includes a request that succeeded, but whose response was lost."""

    def create(position: int) -> bytes:
        version = proxied.store.create(f"created-{position}", b"data")
        return proxied.store.read(f"created-{position}", version)

    def write(position: int) -> bool:
        stream(proxied.store, f"streamed-{position}", proxied.data)
        return proxied.store.read(f"streamed-{position}") == proxied.data

    assert proxied.succeed_with(fault, create, b"data") > 0
    # `write` needs at least four requests: two parts, the start or end of the upload, and the read.
    assert proxied.succeed_with(fault, write, expected=True) > 3


@pytest.mark.parametrize("proxied", [name for name in CLOUDS if name == "gcs"], indirect=True)
def test_partly_stored_upload_is_resumed(proxied: ProxiedStore) -> None:
    for position in range(1, 4):  # request 0 only starts the upload, and the parts follow
        proxied.proxy.plan.extend([None] * position + [SHORT])  # the store keeps only half of that part
        stream(proxied.store, str(position), proxied.data)
        assert proxied.store.read(str(position)) == proxied.data


@pytest.mark.parametrize("proxied", [name for name in CLOUDS if name != "s3"], indirect=True)
def test_denied_overwrite_means_already_exists(proxied: ProxiedStore) -> None:
    """No party may overwrite objects, and the store may check that permission before the precondition."""
    proxied.store.create("a", b"theirs")
    proxied.proxy.always = DENIED  # turns only "already exists" into a 403, in the format of GCS and Azure
    for act in (lambda: proxied.store.create("a", b"ours"), lambda: stream(proxied.store, "a", proxied.data)):
        with pytest.raises(AlreadyExists):
            act()
    assert proxied.store.read("a") == b"theirs"


@pytest.mark.lengthy
def test_store_starts_no_background_threads(proxied: ProxiedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """An SDK's background requests need permissions that nobody granted, and outlive the store."""
    started: list[str] = []
    start = Thread.start

    def record_and_start(thread: Thread) -> None:
        started.append(thread.name)
        start(thread)

    monkeypatch.setattr(Thread, "start", record_and_start)
    proxied.store.create("a", b"data")
    stream(proxied.store, "b", proxied.data)
    assert proxied.store.read("a") == b"data"
    assert proxied.store.stat("a").size == 4
    assert [info.key for info in proxied.store.list("")] == ["a", "b"]
    with pytest.raises(NotFound):
        proxied.store.read("c")
    proxied.store.remove("b")
    # The proxy's own threads do not count.
    assert [name for name in started if "process_request_thread" not in name] == []


@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [*STATUSES, *DROPS])
def test_removal_survives_a_fault(proxied: ProxiedStore, fault: Fault) -> None:
    """This includes a removal that succeeded, but whose response was lost."""
    for key in KEYS:
        proxied.store.create(key, b"data")
    proxied.proxy.plan.append(fault)
    proxied.store.remove("a")
    assert not proxied.proxy.plan
    assert [info.key for info in proxied.store.list("")] == KEYS[1:]


@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [503, REFUSED, LOST])
def test_retry_never_claims_another_writers_object(proxied: ProxiedStore, fault: Fault) -> None:
    """This holds even if the other writer stored the same bytes."""
    proxied.store.create("a", b"theirs")
    for act in (lambda: proxied.store.create("a", b"theirs"), lambda: stream(proxied.store, "a", proxied.data)):
        for position in range(3):
            proxied.proxy.plan.extend([None] * position + [fault])
            with pytest.raises(AlreadyExists):
                act()
            proxied.proxy.plan.clear()
    assert proxied.store.read("a") == b"theirs"


@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [429, 503, REFUSED, CUT])
def test_a_store_that_does_not_answer_is_unavailable(proxied: ProxiedStore, fault: Fault) -> None:
    proxied.store.create("a", b"data")
    proxied.proxy.always = fault
    for act in (
        lambda: proxied.store.create("b", b"data"),
        lambda: stream(proxied.store, "b", proxied.data),
        lambda: proxied.store.read("a"),
        lambda: read_range(proxied.store, "a", 0, 1),
        lambda: proxied.store.stat("a"),
        lambda: list(proxied.store.list("")),
        lambda: list(proxied.store.folders()),
        lambda: proxied.store.remove("a"),
    ):
        with pytest.raises(StoreUnavailable, match="did not answer"):
            act()


def test_an_upload_that_dies_half_way_leaves_nothing(proxied: ProxiedStore) -> None:
    with pytest.raises(StoreUnavailable), proxied.store.writer("a", len(proxied.data)) as out:
        write_and_cut_off(proxied, out)
    proxied.proxy.always = None
    assert list(proxied.store.list("")) == []
    with pytest.raises(NotFound):
        proxied.store.read("a")


def write_and_cut_off(proxied: ProxiedStore, out: Writer) -> None:
    out.write(proxied.data)
    proxied.proxy.always = 503


@pytest.mark.lengthy
def test_stalled_request_is_retried(proxied: ProxiedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    proxied.store.create("a", b"data")
    shorten_timeouts(monkeypatch)
    impatient = open_store(proxied.store.url)
    proxied.proxy.plan.append(STALLED)
    assert impatient.read("a") == b"data"
    proxied.proxy.always = STALLED
    with pytest.raises(StoreUnavailable):
        impatient.stat("a")


def shorten_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    from botocore.config import Config

    from fedbucket.protocol.stores import azure, gcs, s3

    monkeypatch.setattr(s3, "_SETTINGS", s3._SETTINGS.merge(Config(read_timeout=0.3)))
    monkeypatch.setitem(gcs._NO_RETRY, "timeout", 0.3)
    monkeypatch.setitem(azure._CLIENT_OPTIONS, "read_timeout", 0.3)


def test_bytes_of_another_range_are_refused(proxied: ProxiedStore) -> None:
    proxied.store.create("a", b"0123456789")
    proxied.proxy.always = UNRANGED  # responses lose their Content-Range header
    with pytest.raises(StoreError, match=r"bytes 2-4 of a in .*: received no range") as caught:
        read_range(proxied.store, "a", 2, 3)
    assert type(caught.value) is StoreError


@pytest.mark.lengthy
@pytest.mark.parametrize("status", [400, 401, 403])
def test_refusal_maps_to_its_error_type(proxied: ProxiedStore, status: int) -> None:
    proxied.proxy.always = status
    for act in (
        lambda: proxied.store.create("a", b"data"),
        lambda: proxied.store.stat("a"),
        lambda: read_range(proxied.store, "a", 0, 1),
    ):
        with pytest.raises(StoreError, match=f"refused with {status} ") as caught:
            act()
        assert type(caught.value) is {400: Refused, 401: StoreError, 403: AccessDenied}[status]
        if status == 400:
            assert "permissions" not in str(caught.value)
        else:
            assert "permissions" in str(caught.value)


# Every credential is "hush". The endpoints name a closed port, so that every request fails.
SECRETS = {
    "AZURE_STORAGE_CONNECTION_STRING": (
        "AccountName=emulator;BlobEndpoint=http://127.0.0.1:9/emulator;SharedAccessSignature=sv=2024&sig=hush"
    ),
    "AWS_ENDPOINT_URL": "http://127.0.0.1:9",
    "AWS_ACCESS_KEY_ID": "hush",
    "AWS_SECRET_ACCESS_KEY": "hush",
    "STORAGE_EMULATOR_HOST": "http://127.0.0.1:9/?key=hush",
}


@pytest.mark.parametrize("url", ["gs://bucket", "az://emulator/container", "s3://bucket"])
def test_no_secret_is_in_an_error(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "PAUSES", ())
    for name, value in SECRETS.items():
        monkeypatch.setenv(name, value)
    store = open_store(url)
    for act in (lambda: store.stat("a"), lambda: read_range(store, "a", 0, 3)):
        with pytest.raises(StoreUnavailable) as caught:
            act()
        assert "hush" not in "".join(traceback.format_exception(caught.value))
        assert caught.value.__context__ is None
