"""Run the cloud functions of an emulated federation.

Each party's functions are packaged as for a real cloud, started as local processes, and subscribed to bucket events.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from threading import Lock
from zipfile import ZipFile

import tomlkit

from fedbucket.deployment.cloud.packaging import package
from fedbucket.files import private_scratch
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.local.emulators.events.router import Router
from fedbucket.local.emulators.events.subscriptions import PubSub, StorageQueue
from fedbucket.local.emulators.hosts.functions import azure_function, gcp_function, until_end_of_input
from fedbucket.local.emulators.hosts.process import Process
from fedbucket.local.emulators.placement import Cloud, Placement
from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.scratch import delete_abandoned, scratch_root

_QUEUE = "objects"
_TIMER_SECONDS = 5.0  # the time between two timer calls; a real cloud uses minutes, because each call costs money
_POLL_SECONDS = "1"  # the polling interval of a client on its own hardware
_ONE_THREAD = {"OMP_NUM_THREADS": "1"}  # as in a local run, so that torch adds its sums in the same order
_PARENT_INSTANCES = 2  # two instances of the emulated Google function, so that they race as in the real cloud


class Functions:
    """All functions of a federation, started and subscribed.

    Args:
        environment: the variables that point the functions to the storage emulators.
        logs: the folder for the functions' logs.
        timer: seconds between two firings of each timer.
        site_timer: the same for the sites' timers, if it differs.

    Attributes:
        processes: the running processes, by party.
    """

    def __init__(
        self,
        placement: Placement,
        environment: Mapping[str, str],
        logs: Path,
        router: Router,
        timer: float = _TIMER_SECONDS,
        site_timer: float | None = None,
    ) -> None:
        self.processes: dict[str, list[Process]] = {}
        self._placement = placement
        self._environment = {**environment, **_ONE_THREAD}
        self._logs = logs
        self._router = router
        self._timer_seconds = timer
        self._site_timer_seconds = site_timer or timer
        self._zips: dict[tuple[object, ...], Path] = {}
        self._packaging = Lock()

    @contextmanager
    def running(self, published: FederationSettings) -> Iterator[None]:
        """Run all functions within the context. The clients accept only the `published` settings."""
        with private_scratch() as self._folder, ExitStack() as running:  # the folder holds the unpacked packages
            with ThreadPoolExecutor(os.cpu_count()) as pool:
                results = pool.map(lambda start_party: start_party(running), self._list_starters(published))
                list(results)  # waits for all parties, and raises the first error
            yield

    def _list_starters(self, published: FederationSettings) -> Iterator[Callable[[ExitStack], None]]:
        """Yield the function that starts each party."""
        parent_variables = {"FEDBUCKET_PARENT": format_toml(self._placement.parent_settings())}
        yield partial(self._start, "parent", self._placement.parent, self._placement.parent_bucket, parent_variables)
        for client, place in self._placement.places.items():
            settings = self._placement.client_settings(client, published)
            if place == "own hardware" or settings.inbox is None:
                yield partial(self._start_polling_client, client, settings)
            else:
                variables = {"FEDBUCKET_CLIENT": format_toml(settings), **self._placement.secrets(client)}
                yield partial(self._start, client, place, settings.inbox, variables)

    def _start(self, party: str, cloud: Cloud, bucket: str, variables: Mapping[str, str], running: ExitStack) -> None:
        """Start a party's functions with its bucket and its timer as their triggers."""
        source = self._unpack(cloud, party)
        environment = {**self._environment, **variables, "HF_HOME": _find_model_cache()}
        environment |= _lease_scratch(running)
        log = self._logs / f"{party}.log"
        instances = _PARENT_INSTANCES if party == "parent" else 1
        period = self._timer_seconds if party == "parent" else self._site_timer_seconds
        self.processes[party] = start_functions(
            source, cloud, bucket, environment, log, self._router, period, running, instances
        )

    def _unpack(self, cloud: Cloud, party: str) -> Path:
        """Build and unpack a party's deployment package, and return the unpacked folder."""
        side = "parent" if party == "parent" else "client"
        uses_sums = self._placement.federation.settings.uses_sums
        tasks = []
        if side == "client" and not uses_sums:
            tasks.append(self._placement.task(party))
        variant = (cloud, side, *tasks)  # sites usually have the same package
        with self._packaging:
            if variant not in self._zips:
                zip_folder = self._folder / "zips" / party
                package(cloud, zip_folder, tasks, tables=uses_sums)
                self._zips[variant] = zip_folder / f"{cloud}-{side}.zip"
        with ZipFile(self._zips[variant]) as content:
            content.extractall(self._folder / party)
        return self._folder / party

    def _start_polling_client(self, client: str, settings: ClientSettings, running: ExitStack) -> None:
        """Start a client on its own hardware: a process that polls for new models."""
        folder = self._folder / client
        folder.mkdir(parents=True)
        (agreement,) = settings.agreement
        # The agreement names the task's copy in a function's package. This client has no package, so use the original.
        if agreement.task not in BUILT_IN:
            local_agreement = agreement.model_copy(update={"task": str(self._placement.task(client))})
            settings = settings.model_copy(update={"agreement": (local_agreement,)})
        (folder / "client.toml").write_text(format_toml(settings), encoding="utf-8")

        program = ("fedbucket", "client", "run", str(folder / "client.toml"), "--every", _POLL_SECONDS)
        log = self._logs / f"{client}.log"
        environment = {**self._environment, **self._placement.secrets(client), **_lease_scratch(running)}
        # The client exits when its standard input closes, so it cannot outlive this process.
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
    _, _, bucket_name = bucket.partition("://")
    if cloud == "gcp":
        host = running.enter_context(gcp_function(source, "on_object", environment, log, instances))
        timer = running.enter_context(gcp_function(source, "on_timer", environment, log))
        router.subscribe(PubSub(bucket_name, host))
        router.timer(timer, "/", period)
        return [host, timer]
    # The app needs a schedule, but the emulated host ignores it: the router fires the timer.
    settings = {"FEDBUCKET_QUEUE": _QUEUE, "FEDBUCKET_TIMER": "0 */5 * * * *"}
    host = running.enter_context(azure_function(source, {**environment, **settings}, log))
    router.subscribe(StorageQueue(bucket_name, host, _QUEUE))
    router.timer(host, "/admin/functions/on_timer", period)
    return [host]


def _lease_scratch(running: ExitStack) -> dict[str, str]:
    """Create a party's scratch folder, which is deleted when `running` closes, and return the variables that name it.

    The folder holds the party's copies of its data, and gunicorn's socket.
    """
    folder = running.enter_context(private_scratch())
    # A client's `scratch` setting can put its copies in another folder. The client then records that folder's path in
    # this one, so that `delete_abandoned` can delete the copies even if the client was killed.
    running.callback(delete_abandoned, scratch_root(folder))
    return dict.fromkeys(("TMPDIR", "FEDBUCKET_SCRATCH", "XDG_RUNTIME_DIR"), str(folder))


def _find_model_cache() -> str:
    """Return the user's cache of pretrained models, which a function would otherwise download again."""
    default = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "huggingface")
    return os.environ.get("HF_HOME", str(default))


def format_toml(settings: Document) -> str:
    """Return settings as the text of their file. Defaults stay unwritten: `mechanisms = ["none"]` would be consent."""
    return tomlkit.dumps(settings.model_dump(mode="json", exclude_none=True, exclude_unset=True))
