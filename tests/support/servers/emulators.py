"""Emulators for tests: one process a cloud, started at the first need and shared by all tests of this process."""

import atexit
import sys
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cache

import pytest

import emulation
from fedbucket.local.emulators.hosts.ports import free_port

_running = ExitStack()
atexit.register(_running.close)


@cache
def environment(cloud: str) -> Mapping[str, str]:
    """Start the emulator of a cloud; return the variables by which it is found."""
    start = {"gcs": emulation.gcs, "azure": emulation.azure, "s3": emulation.s3, "sizeless": _sizeless}[cloud]
    return _running.enter_context(start())


@contextmanager
def _sizeless() -> Iterator[Mapping[str, str]]:
    """Have Cloud Storage as `tests.support.servers.sizeless` has it."""
    port = free_port()
    command = [sys.executable, "-m", "tests.support.servers.sizeless", str(port)]
    found = {"STORAGE_EMULATOR_HOST": f"http://127.0.0.1:{port}"}
    with emulation.Emulator("gcs", command, port, found, lambda line: None) as emulator:
        yield emulator.environment


@contextmanager
def running(cloud: str) -> Iterator[str]:
    """Let this process and its children find the emulator; yield the URL of a bucket that is yet to be made."""
    if cloud == "azure" and emulation.find_azurite() is None:
        pytest.skip("Azurite is not installed: make azurite (it needs Node)")
    name = f"test-{uuid.uuid4().hex[:12]}"
    with pytest.MonkeyPatch.context() as patch:
        for variable, value in environment(cloud).items():
            patch.setenv(variable, value)
        yield {
            "gcs": f"gs://{name}",
            "sizeless": f"gs://{name}",
            "azure": f"az://{emulation.ACCOUNT}/{name}",
            "s3": f"s3://{name}",
        }[cloud]
