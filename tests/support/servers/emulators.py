"""Storage emulators: one process per cloud, started on first use and shared by all tests of this process."""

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
    """Start a cloud's emulator, and return the environment variables that point to it."""
    start = {"gcs": emulation.gcs, "azure": emulation.azure, "s3": emulation.s3, "sizeless": _sizeless}[cloud]
    return _running.enter_context(start())


@contextmanager
def _sizeless() -> Iterator[Mapping[str, str]]:
    """Run a Cloud Storage emulator that omits the size of an empty object."""
    port = free_port()
    command = [sys.executable, "-m", "tests.support.servers.sizeless", str(port)]
    variables = {"STORAGE_EMULATOR_HOST": f"http://127.0.0.1:{port}"}
    with emulation.Emulator("gcs", command, port, variables, on_line=lambda line: None) as emulator:
        yield emulator.environment


@contextmanager
def running(cloud: str) -> Iterator[str]:
    """Point this process and its children to the emulator, and yield the URL of a bucket that does not exist yet."""
    if cloud == "azure" and emulation.find_azurite() is None:
        pytest.skip("Azurite is not installed: make azurite (it needs Node)")
    name = f"test-{uuid.uuid4().hex[:12]}"
    prefixes = {"gcs": "gs://", "sizeless": "gs://", "azure": f"az://{emulation.ACCOUNT}/", "s3": "s3://"}
    with pytest.MonkeyPatch.context() as patch:
        for variable, value in environment(cloud).items():
            patch.setenv(variable, value)
        yield prefixes[cloud] + name
