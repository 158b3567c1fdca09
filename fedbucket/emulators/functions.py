"""The functions of an emulated federation: packaged as for the clouds, each in a process of its own, and subscribed."""

import os
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from zipfile import ZipFile

import tomli_w

from fedbucket.cloud.packaging import package
from fedbucket.emulators.events.router import Router
from fedbucket.emulators.events.subscriptions import PubSub, StorageQueue
from fedbucket.emulators.hosts.functions import azure_function, gcp_function, until_end_of_input
from fedbucket.emulators.hosts.process import Process
from fedbucket.emulators.placement import Cloud, Placement
from fedbucket.exchange.documents import Document
from fedbucket.exchange.settings import ClientSettings, FederationSettings

_QUEUE = "objects"
_TIMER = 5.0  # seconds between two firings; minutes in a cloud, where a sweep costs money and nobody looks on
_EVERY = "1"  # seconds, of the client on its own hardware, which has no other way to learn of a new model
_ONE_THREAD = {"OMP_NUM_THREADS": "1"}  # of torch, as in a run in one process: sums are then added in the same order
_PARENTS = 2  # instances of the parent's function in Google Cloud: they race, as they do there


class Functions:
    """All functions of a federation, started and subscribed.

    Args:
        environment: how they find the storage of the clouds.
        folder: where the packages are unpacked.
        logs: a folder for their logs.
        timer: seconds between two firings of each timer.

    Attributes:
        processes: those of the parent and of each client, once they run.
    """

    def __init__(
        self,
        placement: Placement,
        environment: Mapping[str, str],
        folder: Path,
        logs: Path,
        router: Router,
        timer: float = _TIMER,
    ) -> None:
        self.processes: dict[str, list[Process]] = {}
        self._placement = placement
        self._environment = {**environment, **_ONE_THREAD}
        self._folder = folder
        self._logs = logs
        self._router = router
        self._timer = timer

    @contextmanager
    def running(self, published: FederationSettings) -> Iterator[None]:
        """Have all functions run, those of the clients by the settings that the parent publishes."""
        with ExitStack() as running:
            with ThreadPoolExecutor(os.cpu_count()) as starting:
                for _ in starting.map(lambda start: start(running), self._parties(published)):
                    pass
            yield

    def _parties(self, published: FederationSettings) -> Iterator[Callable[[ExitStack], None]]:
        """Yield, for the parent and each client, what starts it."""
        parent = {"FEDBUCKET_PARENT": _toml(self._placement.parent_settings())}
        yield partial(self._start, "parent", self._placement.parent, self._placement.parent_bucket, parent)
        for client, place in self._placement.places.items():
            own = self._placement.client_settings(client, published)
            if place == "own hardware" or own.inbox is None:
                yield partial(self._start_own, client, own)
            else:
                variables = {"FEDBUCKET_CLIENT": _toml(own), **self._placement.secrets(client)}
                yield partial(self._start, client, place, own.inbox, variables)

    def _start(self, who: str, cloud: Cloud, bucket: str, variables: Mapping[str, str], running: ExitStack) -> None:
        """Start a party's functions and have its bucket and its timer wake them."""
        source = self._unpacked(cloud, who)
        environment = {**self._environment, **variables}
        log, instances = self._logs / f"{who}.log", _PARENTS if who == "parent" else 1
        self.processes[who] = start_functions(
            source, cloud, bucket, environment, log, self._router, self._timer, running, instances
        )

    def _unpacked(self, cloud: Cloud, who: str) -> Path:
        """Return the folder of a function: its package, unpacked."""
        side = "parent" if who == "parent" else "client"
        tables = self._placement.federation.settings.uses_sums
        tasks = [] if side == "parent" or tables else [self._placement.task(who)]
        zips = package(cloud, self._folder / "zips" / who, tasks, tables=tables)
        with ZipFile(next(path for path in zips if path.stem.endswith(side))) as content:
            content.extractall(self._folder / who)
        return self._folder / who

    def _start_own(self, client: str, settings: ClientSettings, running: ExitStack) -> None:
        """Start a client on its own hardware: a process that looks for new models."""
        folder = self._folder / client
        folder.mkdir(parents=True)
        (folder / "client.toml").write_text(_toml(settings), encoding="utf-8")
        task = self._placement.task(client)
        (folder / task.name).write_bytes(task.read_bytes())
        program = ("fedbucket", "client", "run", str(folder / "client.toml"), "--every", _EVERY)
        log = self._logs / f"{client}.log"
        environment = {**self._environment, **self._placement.secrets(client)}
        process = Process(client, until_end_of_input(*program), environment, log=log)
        self.processes[client] = [running.enter_context(process)]


def start_functions(
    source: Path,
    cloud: Cloud,
    bucket: str,
    environment: Mapping[str, str],
    log: Path,
    router: Router,
    period: float,
    running: ExitStack,
    instances: int = 1,
) -> list[Process]:
    """Start the functions of an unpacked package, triggered by `bucket` and by a timer every `period` seconds."""
    name = bucket.partition("://")[2]
    if cloud == "gcp":
        host = running.enter_context(gcp_function(source, "on_object", environment, log, instances))
        timer = running.enter_context(gcp_function(source, "on_timer", environment, log))
        router.subscribe(PubSub(name, host))
        router.timer(timer, "/", period)
        return [host, timer]
    settings = {"FEDBUCKET_QUEUE": _QUEUE, "FEDBUCKET_TIMER": "0 */5 * * * *"}
    host = running.enter_context(azure_function(source, {**environment, **settings}, log))
    router.subscribe(StorageQueue(name, host, _QUEUE))
    router.timer(host, "/admin/functions/on_timer", period)
    return [host]


def _toml(settings: Document) -> str:
    return tomli_w.dumps(settings.model_dump(mode="json", exclude_none=True))
