"""What a round and an idle month cost in the clouds, by what a run has recorded and a file of prices."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field

from fedbucket.deployment.runtime.job_polling import LONGEST_PAUSE
from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import SettingsError
from fedbucket.reports.content.recorded import Recorded

CloudName = Literal["gcp", "azure"]
Dollars = Annotated[float, Field(ge=0)]
Counts = Mapping[str, float]

ROUND: Counts = {"create": 3, "list": 2, "read": 8}
"""Requests of a round to the parent bucket, whoever answers; tests/deployment/cloud/test_cost.py counts them."""
ANSWER: Counts = {"create": 2, "list": 5, "read": 14}
"""The same for each client that answers."""
OWN: Counts = {"create": 3, "list": 1, "read": 5}
"""Requests of a round to the buckets of a client that answers."""
IDLE: Mapping[str, Counts] = {"parent": {"list": 3, "read": 1}, "client": {"list": 1, "read": 1}}
"""Requests of a timer's firing that finds a finished federation: as the benchmarks page has them, and the doctor's."""


@dataclass(frozen=True)
class Requests:
    """The requests of one kind of round, divided as `ROUND`, `ANSWER` and `OWN` are."""

    round: Counts
    answer: Counts
    own: Counts


REQUESTS: Mapping[tuple[bool, bool], Requests] = {
    (False, False): Requests(ROUND, ANSWER, OWN),
    (True, False): Requests(
        round={"create": 3, "list": 2, "read": 7},
        answer={"create": 2, "list": 6, "read": 11},
        own={"create": 5, "list": 4, "read": 5},
    ),
    (False, True): Requests(
        round={"create": 4, "list": 2, "read": 9},
        answer={"create": 4, "list": 7, "read": 22},
        own={"create": 6, "list": 2, "read": 8},
    ),
    (True, True): Requests(
        round={"create": 4, "list": 2, "read": 9},
        answer={"create": 4, "list": 8, "read": 22},
        own={"create": 8, "list": 7, "read": 6},
    ),
}
"""By whether a round has differential privacy, and whether it has secure aggregation.

Rounds with either are counted on warm instances, because a cold one reads a ledger of unknown length.
"""

_FIRINGS = 4464  # of a timer in a month of 31 days: one every ten minutes
_MINUTES = 31 * 24 * 60  # of the same month
_GB = 1e9
PRICES = Path(__file__).with_name("prices.toml")
_CLOUDS: Mapping[str, CloudName] = {"gs": "gcp", "az": "azure"}
_STEPS = {"parent": ("publish", "record", "aggregate"), "client": ("train", "unmask")}
LEFT_OUT = (
    "storage, including old object versions",
    "free allowances",
    "reads by timer invocations while a round is open",
    "additional reads of models larger than 1 MB",
    "traffic between regions of one cloud",
    "cold starts, and cloud processors that are slower than this run's",
)


class Party(Document):
    """Memory of a party's functions in GiB, and the dollars that it pays in any month."""

    gib: Dollars
    month: Dollars


class JobPrices(Document):
    """Size and prices of a client's container job; prices.toml explains each field."""

    vcpu: Dollars
    gib: Dollars
    vcpu_second: Dollars
    gib_second: Dollars
    gpu_second: Dollars | None = None
    idle_seconds: Dollars
    every_minutes: Annotated[int, Field(ge=1)]


@dataclass(frozen=True)
class Job:
    """A client that trains in a container job, started every `every_minutes` (None: the module's default)."""

    gpu: bool = False
    every_minutes: int | None = None


class Cloud(Document):
    """Prices of one cloud; prices.toml says of what."""

    write: Dollars
    read: Dollars
    egress: Dollars
    vcpu_second: Dollars
    gib_second: Dollars
    firing: Dollars
    parent: Party
    client: Party
    job: JobPrices | None = None

    def requests(self, counts: Counts) -> float:
        """Return what requests cost."""
        return (self.write * (counts.get("create", 0) + counts["list"]) + self.read * counts["read"]) / 1000

    def seconds(self, party: Party, seconds: float) -> float:
        """Return what so many seconds of a party's function cost."""
        return seconds * (self.vcpu_second + party.gib * self.gib_second)


class Prices(Document):
    """A price file."""

    date: str
    gcp: Cloud
    azure: Cloud

    def price_job(self, where: CloudName, job: Job) -> tuple[JobPrices, float]:
        """Return a cloud's job prices and this job's dollars per second; raises SettingsError if one is missing."""
        prices: JobPrices | None = getattr(self, where).job
        if prices is None or (job.gpu and prices.gpu_second is None):
            missing = f"{where}.job" if prices is None else f"{where}.job.gpu_second"
            raise SettingsError("prices", [f"{missing}: is missing: add it to a copy of {PRICES}, and use --prices"])
        gpu = (prices.gpu_second or 0.0) if job.gpu else 0.0
        return prices, prices.vcpu * prices.vcpu_second + prices.gib * prices.gib_second + gpu


@dataclass(frozen=True)
class Item:
    """One line of the bill.

    Attributes:
        of: "a round" or "an idle month".
        payer: the parent, or all clients together; in an idle month, one client.
        what: what is paid for.
        count: how much of that, with its unit.
    """

    of: str
    payer: str
    what: str
    count: str
    dollars: float


def is_timed(found: Recorded) -> bool:
    """Return whether a run has recorded how long its steps took, which a bucket does not."""
    return found.summary.get("source") != "parent bucket"


def list_left_out(found: Recorded, job: Job | None) -> tuple[str, ...]:
    """Return what the estimate for a run does not count, the largest part first."""
    if is_timed(found):
        return LEFT_OUT
    waiting = " and the jobs' waiting" if job else ""
    return f"a round's computing time{waiting}, usually most of its cost: estimate that from a local run", *LEFT_OUT


def of_a_round(
    found: Recorded, prices: Prices, parent: CloudName, clients: CloudName, run: str, job: Job | None = None
) -> Iterator[Item]:
    """Yield what a mean round of a run cost; raises SettingsError for a run without counts."""
    if not found.rounds or any("bytes" not in line for line in found.rounds):
        raise SettingsError(run, ["has no counts of its rounds: `fedbucket cost` needs at least one round that closed"])
    inboxes = {entry["id"]: entry.get("inbox") or "" for entry in found.summary["settings"]["client"]}
    clouds = {client: cloud_of(inbox, clients) for client, inbox in inboxes.items()}
    settings = found.summary["settings"]
    is_private = settings.get("privacy", {}).get("mechanism", "none") != "none"
    is_masked = settings.get("secure_aggregation") is not None
    total = _Total(prices, parent, clouds, REQUESTS[is_private, is_masked], timed=is_timed(found), job=job)
    for line in found.rounds:
        total.add(line)
    yield from total.items(len(found.rounds))


def of_a_month(prices: Prices, parent: CloudName, clients: CloudName, job: Job | None = None) -> Iterator[Item]:
    """Yield what a month costs in which all federations have finished, for the parent and for one client."""
    for payer, where in (("parent", parent), ("client", clients)):
        cloud: Cloud = getattr(prices, where)
        party: Party = getattr(cloud, payer)
        if payer == "client" and job is not None:  # the job's schedule replaces the functions' timer
            sized, per_second = prices.price_job(where, job)
            starts = _MINUTES / (job.every_minutes or sized.every_minutes)
            dollars = starts * (cloud.requests(IDLE[payer]) + sized.idle_seconds * per_second)
            yield Item("an idle month", payer, "job", f"{starts:,.0f} starts of {sized.idle_seconds:g} s", dollars)
        else:
            firings = cloud.requests(IDLE[payer]) + cloud.seconds(party, cloud.firing)
            yield Item("an idle month", payer, "timer", f"{_FIRINGS:,} firings", _FIRINGS * firings)
        yield Item("an idle month", payer, "alerts and the like", where, party.month)


class _Total:
    """Adds up rounds, by (payer, what): how much, and dollars."""

    def __init__(
        self,
        prices: Prices,
        parent: CloudName,
        clouds: Mapping[str, CloudName],
        requests: Requests,
        timed: bool,
        job: Job | None,
    ) -> None:
        self._requests = requests
        self._job = job
        self._price_job = prices.price_job
        self._parent = parent
        self._clouds = clouds
        self._timed = timed
        self._prices: Mapping[str, Cloud] = {"gcp": prices.gcp, "azure": prices.azure}
        self._sums: dict[tuple[str, str, str], tuple[float, float]] = {}

    def add(self, line: Mapping[str, Any]) -> None:
        """Add a round, as rounds.jsonl has it."""
        home = self._prices[self._parent]
        uploaded = [*line["cohort"], *line["left_out"], *line["rejected"]]
        answered = [*uploaded, *line["withdrawn"]]
        asked = {kind: self._requests.round[kind] + len(answered) * self._requests.answer[kind] for kind in ROUND}
        self._note("parent", "requests", "", sum(asked.values()), home.requests(asked))
        for client in answered:
            cloud = self._prices[self._clouds[client]]
            self._note("clients", "requests", "", sum(self._requests.own.values()), cloud.requests(self._requests.own))
        for client in uploaded:
            there = self._clouds[client]
            if there != self._parent:
                down, up = (line["bytes"][way] / len(uploaded) / _GB for way in ("model_down", "updates_up"))
                self._note("parent", f"egress to {there}", "GB", down, down * home.egress)
                self._note("clients", f"egress to {self._parent}", "GB", up, up * self._prices[there].egress)
        if self._timed:
            self._add_seconds(line["spans"], home)
            if self._job is not None and line["spans"]:
                self._add_waiting(line["spans"], self._job)

    def _add_waiting(self, spans: Sequence[Any], job: Job) -> None:
        """Add the time in which jobs poll: the rest of the round, and one pause for each of their steps."""
        length = max(end for *_, end in spans) - min(start for *_, start, _ in spans)
        for client, cloud in self._clouds.items():
            own = [end - start for step, party, start, end in spans if party == client and step in _STEPS["client"]]
            if own:
                seconds = max(0.0, length - sum(own)) + len(own) * LONGEST_PAUSE
                self._note("clients", "waiting", "job-seconds", seconds, seconds * self._price_job(cloud, job)[1])

    def _add_seconds(self, spans: Sequence[Any], home: Cloud) -> None:
        for step, client, start, end in spans:
            if step in _STEPS["parent"]:
                memory = home.parent.gib
                dollars = home.seconds(home.parent, end - start)
                self._note("parent", step, "GiB-seconds", memory * (end - start), dollars)
            elif step in _STEPS["client"] and self._job is not None:
                _, per_second = self._price_job(self._clouds[client], self._job)
                seconds = end - start
                self._note("clients", step, "job-seconds", seconds, seconds * per_second)
            elif step in _STEPS["client"]:
                cloud = self._prices[self._clouds[client]]
                memory = cloud.client.gib
                dollars = cloud.seconds(cloud.client, end - start)
                self._note("clients", step, "GiB-seconds", memory * (end - start), dollars)

    def items(self, rounds: int) -> Iterator[Item]:
        """Yield the sums, for a mean round."""
        for (payer, what, unit), (count, dollars) in sorted(self._sums.items(), reverse=True):
            yield Item("a round", payer, what, f"{count / rounds:,.3g} {unit}".strip(), dollars / rounds)

    def _note(self, payer: str, what: str, unit: str, count: float, dollars: float) -> None:
        before = self._sums.get((payer, what, unit), (0.0, 0.0))
        self._sums[payer, what, unit] = before[0] + count, before[1] + dollars


def cloud_of(url: str, otherwise: CloudName) -> CloudName:
    """Return the cloud of a bucket, or `otherwise` where its URL does not tell."""
    return _CLOUDS.get(url.partition("://")[0], otherwise)
