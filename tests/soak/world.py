"""A federation on emulated clouds: each process can be killed, each connection to storage leads through a proxy."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock
from typing import Any

import pytest

from emulation import Emulator, Router, azure_emulator, gcs_emulator, s3_emulator
from fedbucket.local.emulators.functions import Functions
from fedbucket.local.emulators.hosts.process import Process
from fedbucket.local.emulators.placement import Placement
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol.settings import ClientSettings, FederationSettings, ParentSettings
from fedbucket.protocol.stores import open_store
from tests.soak.disturbances import Disturbance, Victims
from tests.soak.network import StorageProxy, lossy
from tests.support.stores.faulty import serving

TIME_LIMIT = 10  # seconds until a killed function's work is taken over
TIMER = 2.0  # seconds between two sweeps
_DISK_MOUNT_OPTIONS = "size=1m"  # the self-hosted client's disk; ten rounds need 100 kB


@dataclass(frozen=True)
class OwnDisk(Placement):
    """An assignment of parties to clouds, with short time limits. The self-hosted client keeps its state on `disk`."""

    disk: Path

    def state(self, client: str) -> str:
        if self.places[client] == "own hardware":
            return self.disk.as_uri()
        return super().state(client)

    def buckets(self) -> Iterator[str]:
        return (url for url in super().buckets() if not url.startswith("file:"))

    def parent_settings(self) -> ParentSettings:
        return super().parent_settings().model_copy(update={"time_limit": TIME_LIMIT})

    def client_settings(self, client: str, published: FederationSettings) -> ClientSettings:
        return super().client_settings(client, published).model_copy(update={"time_limit": TIME_LIMIT})


@dataclass
class World:
    """The running processes and proxies, by name.

    Attributes:
        hosts: the processes that run functions.
        storage: each cloud's storage emulator.
        lines: the proxy in front of each storage emulator.
        disk: the small disk's folder, or None if it could not be mounted.
        lost: the dropped notifications.
        died: a description of each process that failed without being killed.
    """

    hosts: Mapping[str, Process]
    storage: Mapping[str, Emulator]
    lines: Mapping[str, StorageProxy]
    disk: Path | None
    lost: Sequence[Mapping[str, Any]]
    died: list[str] = field(default_factory=list)
    _lock: Lock = field(default_factory=Lock)  # two threads apply disturbances

    @property
    def victims(self) -> Victims:
        disks = ["own hardware"] if self.disk else []
        # Only these two emulators keep their objects in folders, and so can be killed without losing them.
        return Victims(
            hosts=sorted(self.hosts), durable_stores=["azure", "gcs"], clouds=sorted(self.storage), disks=disks
        )

    @contextmanager
    def disturbed(self, disturbance: Disturbance) -> Iterator[None]:
        """Apply a disturbance within the context, and undo it afterwards."""
        with self._lock:
            self._begin(disturbance)
        try:
            yield
        finally:
            with self._lock:
                self._end(disturbance)

    def record_failed_processes(self, names: Iterable[str]) -> None:
        """Record the processes that have exited with an error. A client exits with 0 when the run finishes.

        The status of a process that is still running is None.
        """
        exit_statuses = {name: self._process(name).exit_status for name in names}
        self.died += [f"{name} ended by itself with {status}" for name, status in exit_statuses.items() if status]

    def _begin(self, disturbance: Disturbance) -> None:
        match disturbance.kind:
            case "kill -9":
                self.record_failed_processes([disturbance.victim])
                self._process(disturbance.victim).kill()
            case "stall":
                self._process(disturbance.victim).signal(signal.SIGSTOP)
            case "full disk":
                self._fill_disk()
            case kind:  # "cut off" or "faulty network", which are states of the proxy
                self.lines[disturbance.victim].state = kind

    def _end(self, disturbance: Disturbance) -> None:
        match disturbance.kind:
            case "kill -9":
                self._process(disturbance.victim).start()
            case "stall":
                self._process(disturbance.victim).signal(signal.SIGCONT)
            case "full disk":
                _filler_file(self.disk).unlink()
            case _:
                self.lines[disturbance.victim].state = "well"  # forwards all requests again

    def _process(self, name: str) -> Process:
        return self.hosts.get(name) or self.storage[name]

    def _fill_disk(self) -> None:
        with _filler_file(self.disk).open("wb", buffering=0) as file:
            try:
                while True:
                    file.write(bytes(256))
            except OSError:  # the disk is full
                return


def _filler_file(disk: Path | None) -> Path:
    assert disk is not None
    return disk / "filler"


@contextmanager
def world(placement: OwnDisk, folder: Path, seed: int) -> Iterator[World]:
    """Start the emulators, proxies and functions. The calling process bypasses the proxies."""
    logs = folder / "logs"
    logs.mkdir()
    with Router(dead_letters=folder / "dead-letters.jsonl") as router, ExitStack() as running:
        lost: list[Mapping[str, Any]] = []
        folders = {cloud: folder / cloud for cloud in ("gcs", "azure")}
        for cloud_folder in folders.values():
            cloud_folder.mkdir()
        storage = {
            "gcs": running.enter_context(gcs_emulator(lossy(router.gcs_object, seed, lost), folders["gcs"])),
            "azure": running.enter_context(azure_emulator(lossy(router.blob, seed, lost), folders["azure"])),
            "s3": running.enter_context(s3_emulator()),
        }
        monkeypatch = running.enter_context(pytest.MonkeyPatch.context())
        for emulator in storage.values():
            for variable, value in emulator.environment.items():
                monkeypatch.setenv(variable, value)
        _create_buckets_and_data(placement)

        proxies = {}
        environment = {}
        for name, emulator in storage.items():
            direct_url = _url(emulator)
            proxies[name] = running.enter_context(serving(StorageProxy(direct_url, seed)))
            # The functions get the proxy's URL in place of the emulator's URL.
            for variable, value in emulator.environment.items():
                environment[variable] = value.replace(direct_url, proxies[name].url)

        functions = Functions(placement, environment, logs, router, TIMER)
        running.enter_context(functions.running(placement.settings()))
        hosts = {
            f"{party} {number}": process
            for party, processes in functions.processes.items()
            for number, process in enumerate(processes)
        }
        mount_point = placement.disk.parent  # `placement.disk` is the state's folder on the small disk
        yield World(hosts, storage, proxies, mount_point if mount_point.is_mount() else None, lost)


@contextmanager
def small_disk(folder: Path) -> Iterator[Path]:
    """Mount a small disk at `folder`. Without permission to mount, it remains an ordinary folder."""
    folder.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", _DISK_MOUNT_OPTIONS, "tmpfs", folder], capture_output=True, check=False
    )
    try:
        yield folder
    finally:
        if mounted.returncode == 0:
            subprocess.run(["umount", "--lazy", folder], check=True)


def _url(emulator: Emulator) -> str:
    """Find an emulator's URL in the environment variables that point an SDK at it."""
    (url,) = re.findall(r"http://[\d.]+:\d+", " ".join(emulator.environment.values()))
    return str(url)


def _create_buckets_and_data(placement: OwnDisk) -> None:
    for url in placement.buckets():
        make_bucket(url)
    for client in placement.places:
        for key, path in placement.data_objects(client):
            open_store(placement.data(client)).create(key, path.read_bytes())
