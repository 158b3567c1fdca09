"""A deployed parent and client on emulated clouds, into which `benchmarks.doctor` injects faults.

Storage is the Cloud Storage emulator, behind a gateway that enforces permissions (`emulation.rights`). The functions
are the real deployment packages, run in local processes, and each party has its own identity. The client opens its own
buckets with a Google identity, and the parent's bucket with an Azure identity, through workload identity federation.
"""

import json
import os
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from email.utils import formatdate, parsedate_to_datetime
from pathlib import Path
from threading import Event, Thread
from typing import Any
from urllib.request import urlopen
from zipfile import ZipFile

import tomlkit

from emulation import Host, PubSub, Router, gcp_function, gcs
from emulation.identities import AppService, GoogleSts, Issuer, Metadata, allowed_locations, token_gateway
from emulation.internet import HttpRequest, HttpResponse, Site, internet
from emulation.rights import Grant, denial_response, viewer_grants
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.cloud.packaging import package
from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import ClientSettings, FederationSettings, ParentSettings, validate
from fedbucket.protocol.stores import gcs as google
from fedbucket.protocol.stores import open_store, put

NAME = "readmission"
CLIENT = "hospital-a"
# The key suffixes with which `infra/modules/contract` lets a client create objects.
_ANSWER_SUFFIXES = (".safetensors", ".withdrawn.json", ".unmask.json")
_AUDIENCE = "https://storage.googleapis.com"
_TIMER_SECONDS = 0.5  # seconds between two firings
_CLIENT_PRINCIPAL = "principal:system-assigned"  # the client's identity in the parent's cloud

# A healthy deployment has TICKETS and UPDATES. DELETES and READS_ALL are excessive permissions, injected as faults.
TICKETS = Grant("parent", "create", "inbox", f"{NAME}/inbox/", (".json",))
UPDATES = Grant(_CLIENT_PRINCIPAL, "create", "parent", f"{NAME}/updates/{CLIENT}/", _ANSWER_SUFFIXES)
DELETES = Grant(_CLIENT_PRINCIPAL, "delete", "parent", f"{NAME}/updates/{CLIENT}/")
READS_ALL = viewer_grants(_CLIENT_PRINCIPAL, "parent", f"{NAME}/")


class Deployment:
    """The running deployment. A fault is injected by changing one of its attributes.

    Attributes:
        grants: the permissions on the buckets.
        silent: the buckets that send no notification of new objects.
        unsubscribed: the buckets whose notifications have no subscription.
        stopped: the parties whose timer does not fire.
        ahead: the seconds by which the storage's clock is ahead.
        sts: the token service that exchanges Azure's tokens for Google's.
        folder: the folder in which each party's package is unpacked, under the party's name.
        settings: the settings of each party's functions.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.grants = set(_grants())
        self.silent: set[str] = set()
        self.unsubscribed: set[str] = set()
        self.stopped: set[str] = set()
        self.ahead = 0.0
        self.sts = GoogleSts(Issuer("https://sts.windows.net/1/"), google=Issuer("https://accounts.google.com"))
        self.settings: dict[str, Document] = {
            "parent": ParentSettings(bucket="gs://parent"),
            "client": _client_settings(),
        }
        self._hosts: dict[str, list[Host]] = {}
        self._shutdown = Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the deployment. This process gets the identity "operator", which owns all buckets."""
        with ExitStack() as running:
            router = running.enter_context(Router())
            storage = running.enter_context(gcs(lambda resource: self._notify(router, resource)))
            upstream = storage["STORAGE_EMULATOR_HOST"]
            _make_buckets(upstream)
            os.environ.update(self._start_cloud_services("operator", upstream, running))
            _start_federation()
            environments = {
                party: self._start_cloud_services(party, upstream, running) for party in ("parent", "client")
            }
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda party: self._start_functions(party, environments[party], running), environments))
            for party, bucket in (("parent", "parent"), ("client", "inbox")):
                object_host, _ = self._hosts[party]
                router.subscribe(PubSub(bucket, object_host))
                thread = Thread(target=self._run_timer, args=[party])
                thread.start()
                running.callback(thread.join)
            running.callback(self._shutdown.set)  # callbacks run in reverse, so this comes before the joins
            yield

    def restart(self, party: str, changes: Mapping[str, Any] | None = None, alerts: bool = True) -> None:
        """Restart a party's functions as `terraform apply` would, with these changes to their settings."""
        settings = self.settings[party].model_copy(update=changes or {})
        variables = _function_environment(party, settings, alerts)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: host.restart(variables), self._hosts[party]))

    def _start_cloud_services(self, who: str, upstream: str, running: ExitStack) -> Mapping[str, str]:
        """Start the emulated cloud services for one identity, and return the environment variables that select them."""
        metadata = Metadata(self.sts.google, who)
        platform = AppService(self.sts.trusted)
        # `internet` answers for these hosts through a proxy on the loopback interface.
        sites: dict[str, Site] = {
            "metadata.google.internal": metadata,
            "169.254.169.254": metadata,
            "169.254.129.5": platform,  # Azure's managed identity
            "sts.googleapis.com": self.sts,
            "iamcredentials.googleapis.com": allowed_locations,
            "storage.googleapis.com": self._storage_gateway(upstream),
            "pubsub.googleapis.com": self._subscriptions,
        }
        folder = self.folder / f"internet-{who}"
        folder.mkdir()
        no_user_credentials = {"CLOUDSDK_CONFIG": str(folder), "GOOGLE_CLOUD_PROJECT": "emulated"}
        return {**running.enter_context(internet(sites, folder)), **platform.environment, **no_user_credentials}

    def _storage_gateway(self, upstream: str) -> Site:
        """Return the handler for Cloud Storage, which checks tokens and permissions and applies the injected faults."""
        forward = token_gateway(
            upstream,
            base="",
            trusted=self.sts.google,
            audience=_AUDIENCE,
            refuse=lambda who, request: denial_response(self.grants, who, request),
        )

        def handle(request: HttpRequest) -> HttpResponse:
            answer = _shift_date(forward(request), self.ahead)
            if not request.path.endswith("/notificationConfigs") or answer.status in (401, 403):
                return answer
            # The emulator lacks the API …/BUCKET/notificationConfigs, so it is answered here.
            bucket = request.path.split("/")[-2]
            topic = f"//pubsub.googleapis.com/projects/emulated/topics/{bucket}"
            if bucket in self.silent:
                return _json({"items": []})
            return _json({"items": [{"topic": topic}]})

        return handle

    def _subscriptions(self, request: HttpRequest) -> HttpResponse:
        """Answer Pub/Sub's request …/TOPIC/subscriptions. Each topic has the name of its bucket."""
        bucket = request.path.split("/")[-2]
        if bucket in self.unsubscribed:
            return _json({"subscriptions": []})
        return _json({"subscriptions": [f"{bucket}-objects"]})

    def _start_functions(self, party: str, environment: Mapping[str, str], running: ExitStack) -> None:
        task = self.folder / "task.py"
        task.touch()
        packages = package("gcp", self.folder / f"zips-{party}", [task] if party == "client" else [])
        with ZipFile(next(path for path in packages if path.stem.endswith(party))) as content:
            content.extractall(self.folder / party)
        variables = {**environment, **_function_environment(party, self.settings[party])}
        self._hosts[party] = []
        for target in ("on_object", "on_timer"):
            host = gcp_function(self.folder / party, target, variables, self.folder / f"{party}-{target}.log")
            self._hosts[party].append(running.enter_context(host))

    def _notify(self, router: Router, resource: Mapping[str, Any]) -> None:
        if resource["bucket"] not in self.silent | self.unsubscribed:
            router.gcs_object(resource)

    def _run_timer(self, party: str) -> None:
        """Call a party's timer, as Cloud Scheduler does."""
        _, timer_host = self._hosts[party]
        while not self._shutdown.wait(_TIMER_SECONDS):
            if party not in self.stopped:
                try:
                    urlopen(f"http://127.0.0.1:{timer_host.port}/", data=b"{}", timeout=60).close()
                except OSError:
                    continue  # the function failed or is restarting; the timer fires again soon


def _grants() -> Iterator[Grant]:
    """Yield the permissions that the Terraform modules in `infra/` grant."""
    yield from (Grant("operator", "own", bucket) for bucket in ("parent", "inbox", "state"))
    for who, bucket in (("parent", "parent"), ("client", "state")):
        yield from viewer_grants(who, bucket)
        yield Grant(who, "create", bucket)
    yield from viewer_grants("client", "inbox")
    yield from viewer_grants("parent", "inbox", f"{NAME}/inbox/")
    yield TICKETS
    for folder in (f"{NAME}/public/", f"{NAME}/updates/{CLIENT}/"):
        yield from viewer_grants(_CLIENT_PRINCIPAL, "parent", folder)
    yield UPDATES


def _federation_settings() -> FederationSettings:
    content = {
        "name": NAME,
        "rounds": 3,
        "round": {"quorum": 2, "deadline": 3600},
        "train": {"learning_rate": 0.1},
        "privacy": {"mechanism": "none"},
        "client": [{"id": CLIENT, "examples": 100, "inbox": "gs://inbox"}, {"id": "hospital-b", "examples": 100}],
    }
    return validate(FederationSettings, content, "deployment")


def _client_settings() -> ClientSettings:
    trust = {"trust": "azure-to-gcp", "provider": GoogleSts.provider, "resource": GoogleSts.audience}
    content = {
        "id": CLIENT,
        "data": "gs://state/rows.csv",
        "state": "gs://state",
        "inbox": "gs://inbox",
        "budget": {"unit": "example", "adjacency": "add-or-remove", "epsilon": 8.0, "delta": 1e-5},
        "agreement": [{"federation": NAME, "task": "task.py", "parent": "gs://parent"}],
        "identity": [{**trust, "bucket": "gs://parent"}],
    }
    return validate(ClientSettings, content, "deployment")


def _start_federation() -> None:
    """Publish the settings, upload the client's data, and open its privacy ledger."""
    settings = _federation_settings()
    client = _client_settings()
    put(open_store("gs://parent"), f"{NAME}/public/federation.json", settings.to_bytes())
    put(open_store("gs://state"), "rows.csv", b"age\n50\n")
    assert client.budget is not None
    ledger = Ledger(open_store("gs://state"), client.dataset)
    ledger.open(client.budget.unit, client.budget.adjacency, nonce=bytes(32))


def _make_buckets(upstream: str) -> None:
    os.environ["STORAGE_EMULATOR_HOST"] = upstream
    client = google.connect()
    for name in ("parent", "inbox", "state"):
        bucket = client.create_bucket(name, project="emulated")
        bucket.versioning_enabled = True
        bucket.patch()
    del os.environ["STORAGE_EMULATOR_HOST"]
    google._default_credential.cache_clear()  # forget the credentials that were cached for the bare emulator


def _function_environment(party: str, settings: Document, alerts: bool = True) -> dict[str, str]:
    text = tomlkit.dumps(settings.model_dump(mode="json", exclude_none=True))
    return {f"FEDBUCKET_{party.upper()}": text, "FEDBUCKET_ALERTS": str(alerts).lower()}


def _json(content: Mapping[str, Any]) -> HttpResponse:
    return HttpResponse(200, json.dumps(content).encode(), (("Content-Type", "application/json"),))


def _shift_date(answer: HttpResponse, seconds: float) -> HttpResponse:
    """Return the response with its Date header moved `seconds` ahead."""
    if not seconds:
        return answer
    headers = []
    for name, value in answer.headers:
        if name.lower() == "date":
            value = formatdate(parsedate_to_datetime(value).timestamp() + seconds, usegmt=True)
        headers.append((name, value))
    return HttpResponse(answer.status, answer.body, tuple(headers))
