"""Faults between a cloud's SDK and its store: transient ones are retried, and lasting ones raise StoreUnavailable."""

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
    Faulty,
    faulty,
)

CLOUDS = [name for name in ("gcs", "azure", "s3") if name in BACKENDS]
SMALLEST_PART = {"gcs": 2**18, "azure": 2**18, "s3": 5 * 2**20}  # bytes
PAGED = ["a", "b/1", "b/2", "c/1"]


@dataclass(frozen=True)
class ProxiedStore:
    """A store behind a fault-injecting proxy, and data that need a two-part upload."""

    store: PrunableStore
    proxy: Faulty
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
        raise AssertionError("no end of requests")


@pytest.fixture(params=CLOUDS)
def line(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ProxiedStore]:
    """Yield each cloud's store behind the proxy, with small upload parts and short pauses between retries."""
    monkeypatch.setattr(retries, "PAUSES", (0.01, 0.02))
    part = SMALLEST_PART[request.param]
    monkeypatch.setattr(parts, "PART", part)
    monkeypatch.setattr(CloudStore, "single", part)
    monkeypatch.setattr(AzureStore, "single", part)
    # Upload to Azure in blocks. test_large_uploads.py tests the upload in a single Put Blob request.
    monkeypatch.setattr("fedbucket.protocol.stores.azure.PUT_BLOB_LIMIT", 0)
    with emulators.running(request.param) as url:
        open_with_sdk(url).make()
        environment = emulators.environment(request.param)
        (upstream,) = set(re.findall(r"http://[\d.]+:\d+", " ".join(environment.values())))
        with faulty(upstream) as proxy:
            for name, value in environment.items():
                monkeypatch.setenv(name, value.replace(upstream, proxy.url))
            yield ProxiedStore(open_store(url), proxy, bytes(range(256)) * (part // 256) + b"and one part more")


@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [*STATUSES, *DROPS])
def test_reads_survive_a_fault_at_any_request(line: ProxiedStore, fault: Fault) -> None:
    for key in PAGED:
        line.store.create(key, b"0123456789")
    version = line.store.stat("a").version
    for act, expected in (
        (lambda _: line.store.read("a"), b"0123456789"),
        (lambda _: line.store.read("a", version), b"0123456789"),
        (lambda _: read_range(line.store, "a", 2, 3, version), b"234"),
        (lambda _: line.store.stat("a").size, 10),
        (lambda _: [info.key for info in line.store.list("")], PAGED),
        (lambda _: list(line.store.folders()), ["b", "c"]),
    ):
        assert line.succeed_with(fault, act, expected) > 0


@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [*STATUSES, *DROPS])
def test_writes_survive_a_fault_at_any_request(line: ProxiedStore, fault: Fault) -> None:
    """This includes a request that succeeded, but whose response was lost."""

    def create(position: int) -> bytes:
        version = line.store.create(f"created-{position}", b"data")
        return line.store.read(f"created-{position}", version)

    def write(position: int) -> bool:
        stream(line.store, f"streamed-{position}", line.data)
        return line.store.read(f"streamed-{position}") == line.data

    assert line.succeed_with(fault, create, b"data") > 0
    assert line.succeed_with(fault, write, expected=True) > 3


@pytest.mark.parametrize("line", [name for name in CLOUDS if name == "gcs"], indirect=True)
def test_partly_stored_upload_is_resumed(line: ProxiedStore) -> None:
    for position in range(1, 4):  # request 0 only starts the upload, and the parts follow
        line.proxy.plan.extend([None] * position + [SHORT])
        stream(line.store, str(position), line.data)
        assert line.store.read(str(position)) == line.data


@pytest.mark.parametrize("line", [name for name in CLOUDS if name != "s3"], indirect=True)
def test_denied_overwrite_means_already_exists(line: ProxiedStore) -> None:
    """No party may overwrite objects, and the store may check that permission before the precondition."""
    line.store.create("a", b"theirs")
    line.proxy.always = DENIED
    for act in (lambda: line.store.create("a", b"ours"), lambda: stream(line.store, "a", line.data)):
        with pytest.raises(AlreadyExists):
            act()
    assert line.store.read("a") == b"theirs"


def test_store_starts_no_background_threads(line: ProxiedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """An SDK's background requests need permissions that nobody granted, and outlive the store."""
    started: list[str] = []
    start = Thread.start

    def record_and_start(thread: Thread) -> None:
        started.append(thread.name)
        start(thread)

    monkeypatch.setattr(Thread, "start", record_and_start)
    line.store.create("a", b"data")
    stream(line.store, "b", line.data)
    assert line.store.read("a") == b"data"
    assert line.store.stat("a").size == 4
    assert [info.key for info in line.store.list("")] == ["a", "b"]
    with pytest.raises(NotFound):
        line.store.read("c")
    line.store.remove("b")
    # The proxy's own threads do not count.
    assert [name for name in started if "process_request_thread" not in name] == []


@pytest.mark.parametrize("fault", [*STATUSES, *DROPS])
def test_removal_survives_a_fault(line: ProxiedStore, fault: Fault) -> None:
    """This includes a removal that succeeded, but whose response was lost."""
    for key in PAGED:
        line.store.create(key, b"data")
    line.proxy.plan.append(fault)
    line.store.remove("a")
    assert not line.proxy.plan
    assert [info.key for info in line.store.list("")] == PAGED[1:]


@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [503, REFUSED, LOST])
def test_retry_never_claims_another_writers_object(line: ProxiedStore, fault: Fault) -> None:
    line.store.create("a", b"theirs")
    for act in (lambda: line.store.create("a", b"theirs"), lambda: stream(line.store, "a", line.data)):
        for position in range(3):
            line.proxy.plan.extend([None] * position + [fault])
            with pytest.raises(AlreadyExists):
                act()
            line.proxy.plan.clear()
    assert line.store.read("a") == b"theirs"


@pytest.mark.lengthy
@pytest.mark.parametrize("fault", [429, 503, REFUSED, CUT])
def test_a_store_that_does_not_answer_is_unavailable(line: ProxiedStore, fault: Fault) -> None:
    line.store.create("a", b"data")
    line.proxy.always = fault
    for act in (
        lambda: line.store.create("b", b"data"),
        lambda: stream(line.store, "b", line.data),
        lambda: line.store.read("a"),
        lambda: read_range(line.store, "a", 0, 1),
        lambda: line.store.stat("a"),
        lambda: list(line.store.list("")),
        lambda: list(line.store.folders()),
        lambda: line.store.remove("a"),
    ):
        with pytest.raises(StoreUnavailable, match="did not answer"):
            act()


def test_an_upload_that_dies_half_way_leaves_nothing(line: ProxiedStore) -> None:
    with pytest.raises(StoreUnavailable), line.store.writer("a", len(line.data)) as out:
        write_and_cut_off(line, out)
    line.proxy.always = None
    assert list(line.store.list("")) == []
    with pytest.raises(NotFound):
        line.store.read("a")


def write_and_cut_off(line: ProxiedStore, out: Writer) -> None:
    out.write(line.data)
    line.proxy.always = 503


def test_stalled_request_is_retried(line: ProxiedStore, monkeypatch: pytest.MonkeyPatch) -> None:
    line.store.create("a", b"data")
    shorten_timeouts(monkeypatch)
    impatient = open_store(line.store.url)
    line.proxy.plan.append(STALLED)
    assert impatient.read("a") == b"data"
    line.proxy.always = STALLED
    with pytest.raises(StoreUnavailable):
        impatient.stat("a")


def shorten_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    from botocore.config import Config

    from fedbucket.protocol.stores import azure, gcs, s3

    monkeypatch.setattr(s3, "_SETTINGS", s3._SETTINGS.merge(Config(read_timeout=0.3)))
    monkeypatch.setitem(gcs._NO_RETRY, "timeout", 0.3)
    monkeypatch.setitem(azure._CLIENT_OPTIONS, "read_timeout", 0.3)


def test_bytes_of_another_range_are_refused(line: ProxiedStore) -> None:
    line.store.create("a", b"0123456789")
    line.proxy.always = UNRANGED
    with pytest.raises(StoreError, match=r"bytes 2-4 of a in .*: received no range") as caught:
        read_range(line.store, "a", 2, 3)
    assert type(caught.value) is StoreError


@pytest.mark.parametrize("status", [400, 401, 403])
def test_refusal_maps_to_its_error_type(line: ProxiedStore, status: int) -> None:
    line.proxy.always = status
    for act in (
        lambda: line.store.create("a", b"data"),
        lambda: line.store.stat("a"),
        lambda: read_range(line.store, "a", 0, 1),
    ):
        with pytest.raises(StoreError, match=f"refused with {status} ") as caught:
            act()
        assert type(caught.value) is {400: Refused, 401: StoreError, 403: AccessDenied}[status]
        assert ("permissions" in str(caught.value)) == (status != 400)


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
