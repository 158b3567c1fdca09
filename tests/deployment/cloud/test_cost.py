"""`fedbucket cost` matches a calculation by hand, and bills the requests that the handlers really make."""

import json
import tomllib
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from fedbucket.deployment.cloud.cost import ANSWER, OWN, REQUESTS, ROUND, Prices, estimate_idle_month
from fedbucket.protocol.stores import Store
from tests.support.checkout import ROOT
from tests.support.federations.federation import Federation
from tests.support.federations.masked import masked_settings
from tests.support.federations.warm import WarmFederation
from tests.support.reports.recorded_runs import command_output
from tests.support.settings import PRIVATE, federation_settings
from tests.support.stores.prefetching import prefetching
from tests.support.stores.watched import WatchedStore

# In dollars. "write" and "read" are per 1,000 requests, and "egress" is per GB.
# "firing" is not a price: it is the duration of one timer call, in seconds.
PRICES: dict[str, Any] = {
    "date": "today",
    "gcp": {
        "write": 0.005,
        "read": 0.0004,
        "egress": 0.12,
        "vcpu_second": 0.000024,
        "gib_second": 0.0000025,
        "firing": 0.5,
        "parent": {"gib": 1, "month": 0.6},
        "client": {"gib": 4, "month": 0.9},
    },
    "azure": {
        "write": 0.0065,
        "read": 0.0005,
        "egress": 0.087,
        "vcpu_second": 0,
        "gib_second": 0.000026,
        "firing": 1,
        "parent": {"gib": 2, "month": 0.65},
        "client": {"gib": 4, "month": 0.7},
    },
}
# A job's dollars per second at the shipped prices: 4 vCPUs, with 16 GiB in Google Cloud and 8 GiB in Azure.
GCP_JOB_RATE = 4 * 0.000018 + 16 * 0.000002
AZURE_JOB_RATE = 4 * 0.000024 + 8 * 0.000003
# For each store method: the kind of request that is billed, and how many.
# `folders` lists the bucket's top level, and then the study's folder to confirm that it holds an object.
BILLED_AS = {"create": ("create", 1), "commit": ("create", 1), "list": ("list", 1), "folders": ("list", 2)}
BILLED_AS |= {"read": ("read", 1), "read_into": ("read", 1), "stat": ("read", 1)}


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """A run of one round, with a client in each cloud. The model has 1 GB, and each client trains for 1,000 s."""
    clients = [{"id": "alder", "inbox": "gs://alder"}, {"id": "birch", "inbox": "az://birch/inbox"}]
    (tmp_path / "summary.json").write_text(json.dumps({"settings": {"client": clients}}))
    # Each span is [activity, client, start, end], in seconds.
    spans = [["train", "alder", 0, 1000], ["train", "birch", 0, 1000], ["aggregate", None, 1000, 1100]]
    line = {"cohort": ["alder", "birch"], "left_out": [], "rejected": {}, "withdrawn": [], "spans": spans}
    moved = {"bytes": {"model_down": 2_000_000_000, "updates_up": 2_000_000_000}}
    (tmp_path / "rounds.jsonl").write_text(json.dumps(line | moved) + "\n")
    return tmp_path


@pytest.fixture
def prices(tmp_path: Path) -> Path:
    path = tmp_path / "prices.toml"
    path.write_text(tomlkit.dumps(PRICES))
    return path


@pytest.fixture
def as_deployed(monkeypatch):
    monkeypatch.setattr(Federation, "merges_steps", True)
    with prefetching():
        yield


def test_bill_matches_a_calculation_by_hand(run: Path, prices: Path) -> None:
    bill: Counter[tuple[str, str]] = Counter()
    for item in json.loads(command_output("cost", run, "--prices", prices, "--json"))["items"]:
        bill[item["of"], item["payer"]] += item["dollars"]
    # The prices of PRICES, in dollars per request, per GB or per second.
    gcp_write = 0.000005
    gcp_read = 0.0000004
    gcp_egress = 0.12
    gcp_vcpu = 0.000024
    gcp_gib = 0.0000025
    azure_write = 0.0000065
    azure_read = 0.0000005
    azure_egress = 0.087
    azure_gib = 0.000026

    # The requests are `ROUND` plus twice `ANSWER` for the parent, and `OWN` for each client.
    # The parent pays for 23 writes (including lists), 39 reads, 1 GB sent to Azure, and 100 s of 1 vCPU and 1 GiB.
    parent_per_second = gcp_vcpu + gcp_gib
    parent_requests = 23 * gcp_write + 39 * gcp_read
    parent = parent_requests + gcp_egress + 100 * parent_per_second
    # Each client pays for 4 writes, 7 reads and 1,000 s with 4 GiB. Birch also pays for sending 1 GB out of Azure.
    alder_training = 1000 * (gcp_vcpu + 4 * gcp_gib)
    alder = 4 * gcp_write + 7 * gcp_read + alder_training
    birch_training = 1000 * 4 * azure_gib
    birch = 4 * azure_write + 7 * azure_read + birch_training + azure_egress
    assert bill["a round", "parent"] == pytest.approx(parent)
    assert bill["a round", "clients"] == pytest.approx(alder + birch)
    assert round(parent, 2) == 0.12
    assert round(alder + birch, 2) == 0.23
    # The timer fires every 10 minutes for 31 days, or 4,464 times. Each firing takes 3 lists, 1 read and 0.5 s.
    per_firing = 3 * gcp_write + gcp_read + 0.5 * parent_per_second
    fixed_per_month = 0.60
    month = 4464 * per_firing + fixed_per_month
    assert bill["an idle month", "parent"] == pytest.approx(month)
    assert round(month, 2) == 0.73


def test_bill_states_its_date_and_omissions(run: Path, prices: Path) -> None:
    output = command_output("cost", run, "--prices", prices)
    assert output.startswith("US dollars, by prices of today")
    assert "a round, coordinator: 0.1228" in output
    assert "egress to azure: 1 GB" in output
    assert "not counted: storage" in output


def test_shipped_prices_are_complete() -> None:
    shipped = tomllib.loads((Path(__file__).parents[3] / "fedbucket/deployment/cloud/prices.toml").read_text())
    assert shipped.keys() == PRICES.keys()
    for cloud in ("gcp", "azure"):
        assert shipped[cloud].keys() == PRICES[cloud].keys() | {"job"}


def test_missing_price_or_counts_are_reported(run: Path, prices: Path) -> None:
    prices.write_text(prices.read_text().replace("egress = 0.12\n", ""))
    assert "gcp.egress: is missing" in command_output("cost", run, "--prices", prices, status=1)
    (run / "rounds.jsonl").write_text("")
    assert "has no counts of its rounds" in command_output("cost", run, status=1)


@pytest.mark.parametrize("count", [2, 5])
@pytest.mark.usefixtures("as_deployed")
def test_a_round_takes_the_requests_that_are_billed(count: int) -> None:
    """Every call runs in a new instance with an empty cache, which is the worst case for a small model."""

    def count_requests(rounds: int) -> tuple[Counter[str], Counter[str]]:
        at_parent = Counter[str]()
        at_clients = Counter[str]()

        def watch(store: Store) -> Store:
            def count_call(call: str) -> int:
                kind, number = BILLED_AS.get(call.split()[0], ("other", 0))
                counter = at_parent if store is federation.parent_bucket else at_clients
                counter[kind] += number
                return 0  # passed to the second hook, which ignores it

            return WatchedStore(store, count_call, lambda _: None)

        clients = [f"client-{number}" for number in range(count)]
        federation = Federation(federation_settings(clients, rounds=rounds, quorum=count), watch=watch)
        federation.run()
        return at_parent, at_clients

    parent_in_two, clients_in_two = count_requests(rounds=2)
    parent_in_three, clients_in_three = count_requests(rounds=3)
    # The difference is one round. ROUND has its fixed requests to the parent's bucket, ANSWER the further requests
    # per client, and OWN the requests to each client's buckets.
    for kind in ROUND:
        parent_per_round = parent_in_three[kind] - parent_in_two[kind]
        clients_per_round = clients_in_three[kind] - clients_in_two[kind]
        assert parent_per_round == ROUND[kind] + count * ANSWER[kind], kind
        assert clients_per_round == count * OWN[kind], kind


def count_protected_round(clients, *, private, masked):
    """Return one round's requests to the parent's bucket and to the clients' buckets, with warm function instances."""
    make_settings = masked_settings if masked else federation_settings
    sections = {"privacy": PRIVATE} if private else {}
    names = [f"client-{number}" for number in range(clients)]
    settings = make_settings(
        names, quorum=clients, rounds=4, strategy={"name": "fedavg", "weights": "uniform"}, **sections
    )
    at_parent = Counter()
    at_clients = Counter()
    for (_, call), times in WarmFederation(settings).start().count_round(round_=2).items():
        kind, _ = BILLED_AS[call.split()[0]]
        is_at_parent = any(folder in call for folder in ("/public/", "/updates/", "/rounds/"))
        counter = at_parent if is_at_parent else at_clients
        counter[kind] += times
    return at_parent, at_clients


@pytest.mark.lengthy
@pytest.mark.parametrize("clients", [3, 5])
@pytest.mark.parametrize(("private", "masked"), [(True, False), (False, True), (True, True)])
@pytest.mark.usefixtures("as_deployed")
def test_a_protected_round_takes_the_requests_that_are_billed(clients, private, masked):
    at_parent, at_clients = count_protected_round(clients, private=private, masked=masked)
    billed = REQUESTS[private, masked]
    billed_at_parent = {}
    billed_at_clients = {}
    for kind in ROUND:
        billed_at_parent[kind] = billed.round[kind] + clients * billed.answer[kind]
        billed_at_clients[kind] = clients * billed.own[kind]
    assert at_parent == billed_at_parent
    assert at_clients == billed_at_clients


@pytest.mark.parametrize("section", [{"privacy": PRIVATE}, {"secure_aggregation": {"colluding": 1}}])
def test_protection_adds_requests_to_the_bill(run, section):
    unprotected = dollars(run)["clients", "requests"]
    summary = json.loads((run / "summary.json").read_text())
    summary["settings"] |= section
    (run / "summary.json").write_text(json.dumps(summary))
    assert dollars(run)["clients", "requests"] > unprotected


def dollars(run: Path, *options: object) -> dict[tuple[str, str], float]:
    """Return the bill by (payer, item). The payer is "clients" for a round, but "client" for one site's idle month."""
    items = json.loads(command_output("cost", run, "--json", *options))["items"]
    return {(item["payer"], item["what"]): item["dollars"] for item in items}


@pytest.mark.parametrize(
    ("options", "expected"),
    [(["cpu"], 9.29), (["gpu"], 25.96), (["cpu", "--job-every", 360], 0.77), (["cpu", "--clients", "azure"], 1.34)],
)
def test_an_idle_job_pays_for_every_scheduled_start(run: Path, options: list[object], expected: float) -> None:
    """`expected` is in dollars for 31 days, at the shipped prices.

    By default, a job starts every 30 minutes on Cloud Run, and pays for 60 s each time. A GPU adds $0.0001867 per
    second. On Azure, a job starts every 120 minutes, and pays for 30 s.
    """
    (run / "summary.json").write_text(json.dumps({"settings": {"client": [{"id": "alder"}, {"id": "birch"}]}}))
    bill = dollars(run, "--job", *options)
    assert bill["client", "job"] == pytest.approx(expected, abs=0.01)
    assert ("client", "timer") not in bill
    assert bill["parent", "timer"] == dollars(run)["parent", "timer"]


def test_training_in_a_job_is_billed_at_the_prices_of_jobs(run: Path) -> None:
    assert dollars(run, "--job", "cpu")["clients", "train"] == pytest.approx(1000 * (GCP_JOB_RATE + AZURE_JOB_RATE))


def test_a_job_without_a_price_is_refused_and_not_counted_as_free(run: Path, prices: Path) -> None:
    assert "gcp.job: is missing" in command_output("cost", run, "--job", "cpu", "--prices", prices, status=1)
    assert "azure.job.gpu_second: is missing" in command_output("cost", run, "--job", "gpu", status=1)
    assert "--job" in command_output("cost", run, "--job-every", 5, status=2)


def test_a_job_pays_while_it_waits_for_the_next_step(run: Path) -> None:
    """The parent aggregates for 100 s, and a poll may come 15 s later."""
    assert dollars(run, "--job", "cpu")["clients", "waiting"] == pytest.approx(115 * (GCP_JOB_RATE + AZURE_JOB_RATE))


def test_bucket_bill_states_that_compute_is_omitted(run):
    assert "computing time" not in command_output("cost", run, "--job", "cpu")
    summary = json.loads((run / "summary.json").read_text())
    (run / "summary.json").write_text(json.dumps(summary | {"source": "parent bucket"}))
    assert "not counted: a round's computing time and the jobs' waiting" in command_output("cost", run, "--job", "cpu")
    assert "computing time" in json.loads(command_output("cost", run, "--json"))["left_out"][0]


def test_thousands_are_printed_without_an_exponent(run: Path, prices: Path) -> None:
    # Two clients train for 1,000 s with 4 GiB each.
    assert "8,000 GiB-seconds" in command_output("cost", run, "--prices", prices)


def test_idle_cost_depends_on_the_inboxes(run, prices):
    # Each of the 4,464 firings takes 1 list, 1 read and 1 s with 4 GiB. The fixed monthly cost is 0.70.
    in_azure = 4464 * (0.0000065 + 0.0000005 + 4 * 0.000026) + 0.70
    in_azure += 31 * 86400 * 0.0000005  # one poll of the queue per second
    in_both_clouds = command_output("cost", run, "--prices", prices)
    # In Google Cloud, the firings cost 0.10, and the fixed monthly cost is 0.90.
    assert "each site in gcp: 1.0000" in in_both_clouds
    assert f"each site in azure: {in_azure:.4f}" in in_both_clouds
    summary = run / "summary.json"
    summary.write_text(summary.read_text().replace("gs://alder", "az://alder/inbox"))
    assert f"each site: {in_azure:.4f}" in command_output("cost", run, "--prices", prices)


@pytest.mark.parametrize(
    ("inbox", "options", "dollars"),
    [
        (None, ["--parent-cloud", "azure"], [6 * 560 * 4 * 0.000026]),  # six calls of 560 s with 4 GiB: $0.35
        (None, ["--parent-cloud", "azure", "--job", "cpu"], []),
        (None, ["--parent-cloud", "gcp"], []),
        ("az://birch/inbox", ["--parent-cloud", "azure"], []),
    ],
)
def test_polling_across_tenants_is_billed_by_the_hour(run, inbox, options, dollars):
    clients = [{"id": "alder", "inbox": "gs://alder"}, {"id": "birch", "inbox": inbox}]
    (run / "summary.json").write_text(json.dumps({"settings": {"client": clients}}))
    items = json.loads(command_output("cost", str(run), *options, "--json"))["items"]
    assert [item["dollars"] for item in items if item["what"] == "polling"] == pytest.approx(dollars)
    assert ("another Azure tenant: 0.3494" in command_output("cost", str(run), *options)) == bool(dollars)


@pytest.mark.parametrize(("payer", "clouds"), [("parent", ("azure", "gcp")), ("client", ("gcp", "azure"))])
def test_an_azure_party_pays_for_its_hosts_queue_polls(payer, clouds):
    host = json.loads((ROOT / "azure_function" / payer / "host.json").read_text())
    assert host["extensions"]["queues"]["maxPollingInterval"] == "00:00:01"
    (polls,) = [item for item in estimate_idle_month(Prices.model_validate(PRICES), *clouds) if item.what == "queue"]
    assert polls.payer == payer
    assert polls.dollars == pytest.approx(31 * 86400 * 0.0000005)
