"""The storage emulators: their lifetime, preconditions and durability, and skipping tests when one is missing."""

from __future__ import annotations

import os
import subprocess
import sys
import time
import urllib.error
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import emulation
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.stores import open_store
from tests.support.patience import WAIT_TIMEOUT
from tests.support.stores.behind import open_with_sdk

ROOT = Path(__file__).parents[3]
# Starts an emulator, prints its address, and waits.
START = """
import sys
import emulation
with emulation.{cloud}() as environment:
    endpoint = next(value for value in environment.values() if "http://" in value)
    _, _, address = endpoint.partition("http://")
    print(address, flush=True)
    sys.stdin.read()
"""


def is_answering(address: str) -> bool:
    try:
        urllib.request.urlopen(f"http://{address}", timeout=5).close()
    except urllib.error.HTTPError as answer:  # an error status is an answer too
        answer.close()
    except urllib.error.URLError, ConnectionError:
        return False
    return True


@pytest.mark.lengthy
@pytest.mark.parametrize("cloud", ["gcs", "s3", "azure"])
def test_emulator_ends_with_its_killed_parent(cloud: str) -> None:
    if cloud == "azure" and emulation.find_azurite() is None:
        pytest.skip("Azurite is not installed: make azurite (it needs Node)")
    command = [sys.executable, "-c", START.format(cloud=cloud)]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        address = process.stdout.readline().strip().rstrip(";")  # Azure's connection string ends with ";"
        assert is_answering(address)
        process.kill()
    deadline = time.monotonic() + WAIT_TIMEOUT
    while is_answering(address) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not is_answering(address)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("strict", [False, True])
def test_missing_azurite_skips_or_fails_in_strict_mode(strict: bool) -> None:
    environment = {**os.environ, "PATH": "", "FEDBUCKET_NO_SKIPS": "1"}  # an empty PATH hides Node, which runs Azurite
    if not strict:
        del environment["FEDBUCKET_NO_SKIPS"]
    options = ("-q", "-p", "no:cacheprovider", "tests/protocol/stores/test_contract.py", "-k", "read_back and azure")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == (1 if strict else 0)
    assert ("1 error" if strict else "1 skipped") in done.stdout
    assert "Azurite is not installed: make azurite" in done.stdout


def test_gcs_enforces_generations_under_a_race() -> None:
    with emulation.gcs() as environment:
        url = environment["STORAGE_EMULATOR_HOST"]
        request(url, "POST", "/storage/v1/b?project=p", b'{"name": "bucket"}')
        # Generation 0 means that the object must not exist yet. Otherwise the answer is 412, Precondition Failed.
        upload = "/upload/storage/v1/b/bucket/o?uploadType=media&name={}&ifGenerationMatch={}"

        def create_object(_: int) -> int:
            return request(url, "POST", upload.format("a", 0), b"x")

        with ThreadPoolExecutor(50) as pool:
            codes = list(pool.map(create_object, range(50)))
        assert sorted(codes) == [200] + [412] * 49
        assert request(url, "GET", "/storage/v1/b/bucket/o/a?generation=1") == 404  # the object has another generation


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("listener", ["absent", "failing"])
@pytest.mark.parametrize("cloud", ["gcs", "azure"])
def test_emulator_survives_an_absent_or_failing_listener(
    cloud: str, listener: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The listener is the callback that receives an event for each new object."""
    if cloud == "azure" and emulation.find_azurite() is None:
        pytest.skip("Azurite is not installed: make azurite (it needs Node)")
    start = {"gcs": emulation.gcs, "azure": emulation.azure}[cloud]
    with start(None if listener == "absent" else failing_listener) as environment:
        for variable, value in environment.items():
            monkeypatch.setenv(variable, value)
        name = f"test-{uuid.uuid4().hex[:12]}"
        if cloud == "gcs":
            url = f"gs://{name}"
        else:
            url = f"az://{emulation.ACCOUNT}/{name}"
        open_with_sdk(url).make()
        for number in range(100):  # each event is a line of at least 1 kB, so together they exceed a pipe's buffer
            open_with_sdk(url).replace(f"{number:03}/{'x' * 800}", b"")
        assert open_store(url).create("it-still-answers", b"")


@pytest.mark.slow
@pytest.mark.parametrize("cloud", ["gcs", "azure"])
def test_acknowledged_writes_survive_a_kill(cloud: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if cloud == "azure" and emulation.find_azurite() is None:
        pytest.skip("Azurite is not installed: make azurite (it needs Node)")
    make = {"gcs": emulation.gcs_emulator, "azure": emulation.azure_emulator}[cloud]
    with make(folder=tmp_path) as emulator:
        for variable, value in emulator.environment.items():
            monkeypatch.setenv(variable, value)
        if cloud == "gcs":
            url = "gs://bucket"
        else:
            url = f"az://{emulation.ACCOUNT}/bucket"
        open_with_sdk(url).make()
        store = open_store(url)
        for number in range(5):
            store.create(f"removed-{number}", b"gone")
            store.remove(f"removed-{number}")
            store.create(f"key-{number}", bytes(range(number)))
            before = {info.key: (info.version, info.created) for info in store.list("")}
            emulator.restart()  # kills it immediately, so that a delayed write would be lost
            assert {info.key: (info.version, info.created) for info in store.list("")} == before
        for number in range(5):
            assert store.read(f"key-{number}") == bytes(range(number))
        with pytest.raises(AlreadyExists):
            store.create("key-0", b"again")


def failing_listener(payload: object) -> None:
    raise RuntimeError("not now")


def request(url: str, method: str, path: str, body: bytes | None = None) -> int:
    if path.startswith("/upload/"):
        content_type = "text/plain"
    else:
        content_type = "application/json"
    http_request = urllib.request.Request(url + path, body, {"Content-Type": content_type}, method=method)
    try:
        with urllib.request.urlopen(http_request, timeout=WAIT_TIMEOUT) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
