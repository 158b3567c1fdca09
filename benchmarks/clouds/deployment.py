"""A parent and a client as they are deployed, on emulated clouds, with what can go wrong in reach.

Storage is the emulator of Google's, behind a door that enforces rights (`emulation.rights`). The functions are the
real packages in their hosts, and each party has an identity of its own. To the client its own buckets open by Google's
identity; the parent's opens by one of Azure's, through a trust between the clouds.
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

import tomli_w

from emulation import Host, PubSub, Router, gcp_function, gcs
from emulation.identities import AppService, GoogleSts, Issuer, Metadata, boundary, door
from emulation.internet import Answer, Asked, Site, internet
from emulation.rights import Grant, refusal, viewer
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.cloud.packaging import package
from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import ClientSettings, FederationSettings, ParentSettings, validate
from fedbucket.protocol.stores import gcs as google
from fedbucket.protocol.stores import open_store, put

NAME = "readmission"
CLIENT = "hospital-a"
ANSWERS = (".safetensors", ".withdrawn.json", ".unmask.json")  # what `infra/modules/contract` lets a client create
_AUDIENCE = "https://storage.googleapis.com"
_TIMER = 0.5  # seconds between two firings
_STRANGER = "principal:system-assigned"  # the client, as the parent's cloud knows it


class Deployment:
    """What runs, and what a fault changes.

    Attributes:
        grants: who may do what.
        silent: buckets that notify nobody of new objects.
        find_missing_trigger: buckets to whose notifications nobody subscribes.
        stopped: parties whose timer does not fire.
        ahead: seconds by which the storage's clock is ahead.
        sts: the trust between the clouds.
        folder: where each party's package is unpacked, by its name.
        settings: what each party's functions have.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.grants = set(_grants())
        self.silent: set[str] = set()
        self.find_missing_trigger: set[str] = set()
        self.stopped: set[str] = set()
        self.ahead = 0.0
        self.sts = GoogleSts(Issuer("https://sts.windows.net/1/"), google=Issuer("https://accounts.google.com"))
        self.settings: dict[str, Document] = {"parent": ParentSettings(bucket="gs://parent"), "client": _client()}
        self._hosts: dict[str, list[Host]] = {}
        self._over = Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the deployment, with this process as its operator."""
        with ExitStack() as running:
            router = running.enter_context(Router())
            upstream = running.enter_context(gcs(lambda made: self._tell(router, made)))["STORAGE_EMULATOR_HOST"]
            _make_buckets(upstream)
            os.environ.update(self._internet("operator", upstream, running))
            _begin()
            with ThreadPoolExecutor() as starting:
                parties = [(party, self._internet(party, upstream, running)) for party in ("parent", "client")]
                list(starting.map(lambda party: self._start(party[0], party[1], running), parties))
            for party, bucket in (("parent", "parent"), ("client", "inbox")):
                router.subscribe(PubSub(bucket, self._hosts[party][0]))
                thread = Thread(target=self._fire, args=[party])
                thread.start()
                running.callback(thread.join)
            running.callback(self._over.set)
            yield

    def restart(self, party: str, changes: Mapping[str, Any] | None = None, alerts: bool = True) -> None:
        """Start a party's functions anew, as they are after an apply, with other settings if there are `changes`."""
        settings = self.settings[party].model_copy(update=changes or {})
        with ThreadPoolExecutor() as restarting:
            list(restarting.map(lambda host: host.restart(_variables(party, settings, alerts)), self._hosts[party]))

    def _internet(self, who: str, upstream: str, running: ExitStack) -> Mapping[str, str]:
        """Return the variables by which one party finds the clouds, which know it by them."""
        metadata = Metadata(self.sts.google, who)
        platform = AppService(self.sts.trusted)
        sites: dict[str, Site] = {
            "metadata.google.internal": metadata,
            "169.254.169.254": metadata,
            "169.254.129.5": platform,
            "sts.googleapis.com": self.sts,
            "iamcredentials.googleapis.com": boundary,
            "storage.googleapis.com": self._door(upstream),
            "pubsub.googleapis.com": self._subscriptions,
        }
        place = self.folder / f"internet-{who}"
        place.mkdir()
        nobody = {"CLOUDSDK_CONFIG": str(place), "GOOGLE_CLOUD_PROJECT": "emulated"}
        return {**running.enter_context(internet(sites, place)), **platform.environment, **nobody}

    def _door(self, upstream: str) -> Site:
        let_in = door(
            upstream, "", self.sts.google, _AUDIENCE, refuse=lambda who, asked: refusal(self.grants, who, asked)
        )

        def site(asked: Asked) -> Answer:
            answer = _later(let_in(asked), self.ahead)
            if not asked.path.endswith("/notificationConfigs") or answer.status in (401, 403):
                return answer
            bucket = asked.path.split("/")[-2]  # the emulator knows no notifications
            topic = f"//pubsub.googleapis.com/projects/emulated/topics/{bucket}"
            return _json({"items": [{"topic": topic}] if bucket not in self.silent else []})

        return site

    def _subscriptions(self, asked: Asked) -> Answer:
        bucket = asked.path.split("/")[-2]
        return _json({"subscriptions": [f"{bucket}-objects"] if bucket not in self.find_missing_trigger else []})

    def _start(self, party: str, environment: Mapping[str, str], running: ExitStack) -> None:
        task = self.folder / "task.py"
        task.touch()
        made = package("gcp", self.folder / f"zips-{party}", [task] if party == "client" else [])
        with ZipFile(next(path for path in made if path.stem.endswith(party))) as content:
            content.extractall(self.folder / party)
        variables = {**environment, **_variables(party, self.settings[party])}
        self._hosts[party] = [
            running.enter_context(
                gcp_function(self.folder / party, target, variables, self.folder / f"{party}-{target}.log")
            )
            for target in ("on_object", "on_timer")
        ]

    def _tell(self, router: Router, made: Mapping[str, Any]) -> None:
        if made["bucket"] not in self.silent | self.find_missing_trigger:
            router.gcs_object(made)

    def _fire(self, party: str) -> None:
        """Call a party's timer, as Cloud Scheduler does."""
        while not self._over.wait(_TIMER):
            if party not in self.stopped:
                try:
                    urlopen(f"http://127.0.0.1:{self._hosts[party][1].port}/", data=b"{}", timeout=60).close()
                except OSError:
                    continue  # it failed, or is being restarted: the next firing is soon


def _grants() -> Iterator[Grant]:
    """Yield what `infra/` grants."""
    yield from (Grant("operator", "own", bucket) for bucket in ("parent", "inbox", "state"))
    for who, bucket in (("parent", "parent"), ("client", "state")):
        yield from [*viewer(who, bucket), Grant(who, "create", bucket)]
    yield from viewer("client", "inbox")
    yield from [*viewer("parent", "inbox", f"{NAME}/inbox/"), TICKETS]
    for folder in (f"{NAME}/public/", f"{NAME}/updates/{CLIENT}/"):
        yield from viewer(_STRANGER, "parent", folder)
    yield UPDATES


TICKETS = Grant("parent", "create", "inbox", f"{NAME}/inbox/", (".json",))
UPDATES = Grant(_STRANGER, "create", "parent", f"{NAME}/updates/{CLIENT}/", ANSWERS)
DELETES = Grant(_STRANGER, "delete", "parent", f"{NAME}/updates/{CLIENT}/")
READS_ALL = viewer(_STRANGER, "parent", f"{NAME}/")


def _federation() -> FederationSettings:
    content = {
        "name": NAME,
        "rounds": 3,
        "round": {"quorum": 2, "deadline": 3600},
        "train": {"learning_rate": 0.1},
        "privacy": {"mechanism": "none"},
        "client": [{"id": CLIENT, "examples": 100, "inbox": "gs://inbox"}, {"id": "hospital-b", "examples": 100}],
    }
    return validate(FederationSettings, content, "deployment")


def _client() -> ClientSettings:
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


def _begin() -> None:
    """Publish what was agreed, and open the client's privacy account, as its people do."""
    settings = _federation()
    client = _client()
    put(open_store("gs://parent"), f"{NAME}/public/federation.json", settings.to_bytes())
    put(open_store("gs://state"), "rows.csv", b"age\n50\n")
    assert client.budget is not None
    Ledger(open_store("gs://state"), client.dataset).open(client.budget.unit, client.budget.adjacency, bytes(32))


def _make_buckets(upstream: str) -> None:
    os.environ["STORAGE_EMULATOR_HOST"] = upstream
    client = google.connect()
    for name in ("parent", "inbox", "state"):
        bucket = client.create_bucket(name, project="emulated")
        bucket.versioning_enabled = True
        bucket.patch()
    del os.environ["STORAGE_EMULATOR_HOST"]
    google._default_credential.cache_clear()


def _variables(party: str, settings: Document, alerts: bool = True) -> dict[str, str]:
    text = tomli_w.dumps(settings.model_dump(mode="json", exclude_none=True))
    return {f"FEDBUCKET_{party.upper()}": text, "FEDBUCKET_ALERTS": str(alerts).lower()}


def _json(content: Mapping[str, Any]) -> Answer:
    return Answer(200, json.dumps(content).encode(), (("Content-Type", "application/json"),))


def _later(answer: Answer, seconds: float) -> Answer:
    """Return the answer as a clock would give it that is `seconds` ahead."""
    if not seconds:
        return answer
    headers = tuple(
        (name, formatdate(parsedate_to_datetime(value).timestamp() + seconds, usegmt=True))
        if name.lower() == "date"
        else (name, value)
        for name, value in answer.headers
    )
    return Answer(answer.status, answer.body, headers)
