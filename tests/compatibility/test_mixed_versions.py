"""A released version and this checkout work together in one consortium, with either version as the parent."""

import json
import os
import re
import subprocess
import sys
from contextlib import chdir, contextmanager
from itertools import product
from pathlib import Path

import pytest

import fedbucket
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import open_store
from tests.compatibility.make_fixtures import RELEASES, open_fixture
from tests.compatibility.table_studies import GLM, SITES, replace_in, write_tables
from tests.support.checkout import ROOT

pytestmark = pytest.mark.lengthy

MAX_POLLS = 80  # per study
NORMALISED_TASK = """
import torch

def model():
    return torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2))

def data(source, split):
    inputs = torch.randn(400, 2, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long()) if split == "train" else None
"""


@contextmanager
def open_party(package, state):
    """Start a process that imports fedbucket from the folder `package`. Yield its command runner and its version."""
    environment = os.environ | {"PYTHONPATH": str(package), "XDG_STATE_HOME": str(state)}
    command = [sys.executable, "-P", Path(__file__).with_name("party.py")]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as party:

        def run(directory, *words, expected=0):
            print(json.dumps([str(word) for word in (directory, *words)]), file=party.stdin, flush=True)
            status, stdout, all_output = json.loads(party.stdout.readline())
            assert status == expected, f"{words}: {all_output}"
            return stdout if status == 0 else all_output

        version = party.stdout.readline().strip()
        yield run, version


class MixedConsortium:
    """A parent and three members. One member runs the parent's version, and two run the other version.

    `parent`, `other` and `released` are command runners from `open_party`. `released` is the same object as either
    `parent` or `other`, and `version` is its version number.
    """

    def __init__(self, root, parent, other, released, version):
        self.version = version
        self.root = root
        self.parent = parent
        self.released = released
        self.url = (root / "parent").as_uri()
        self.members = dict(zip(SITES, (other, parent, other), strict=True))
        with chdir(root):
            write_tables()
        self.draft("pilot", "--target", "outcome")
        parent(root, "invite", "pilot/federation.toml", "--parent", self.url, "--name", "grove")
        for site, member in self.members.items():
            (root / site).mkdir()
            options = ("--id", site, "--data", f"../{site}.csv", "--budget", 30)
            member(root / site, "join", "../grove.invitation.json", *options)
        admitted = parent(root, "admit", *(f"{site}/{site}.card.json" for site in SITES), "--parent", self.url)
        (self.fingerprint,) = re.findall(r"fingerprint: (\S+)", admitted)
        # Every study runs beside a member's dictionary, which releases must ignore.
        self.describing_site = next(site for site, member in self.members.items() if member is not released)
        current = self.members[self.describing_site]
        options = ("--dictionary", "../pilot/federation.toml", "--yes")
        current(root / self.describing_site, "offer", "client.toml", *options)

    def draft(self, name, *options):
        """Draft a study with the release, so that both versions understand it."""
        self.released(self.root, "new", name, *options, "--from", *(f"{site}.csv" for site in SITES))

    def run_study(self, name, *options, coordinator=None):
        """Run a study to its end, and return the output of `start`, which the parent's version runs by default."""
        proposal = ("--name", name, "--parent", self.url, "--purpose", "Why?", "--yes")
        started = (coordinator or self.parent)(self.root, "start", *options, *proposal)
        for site, member in self.members.items():
            member(
                self.root / site, "approve", "client.toml", "--study", name, "--yes", "--fingerprint", self.fingerprint
            )
        for _ in range(MAX_POLLS):
            self.parent(self.root, "parent", "run", self.url, "--once")
            for site, member in self.members.items():
                member(self.root / site, "client", "run", "client.toml", "--once")
            if (self.root / "parent/grove/public" / name / "finished.json").exists():
                return started
        raise AssertionError(f"{name} did not finish")

    def assert_complete(self, name):
        """Assert that both versions verify the study and write its report, and that no member was missing."""
        for party in set(self.members.values()):
            where = (self.url, "--study", f"grove.{name}")
            status = party(self.root, "status", *where, "--json")
            assert json.loads(status)["finished"] in ("rounds", "converged")
            assert "_dictionaries" not in status, "it is reported as a misnamed upload"
            party(self.root, "verify", *where)
            party(self.root, "report", *where, "--out", "report.html")
        cohorts = list((self.root / "parent/grove/rounds" / name).glob("*/cohort.json"))
        assert cohorts
        for cohort in cohorts:
            for site in SITES:
                assert f'"{site}"' in cohort.read_text()


def list_pairings():
    """Yield each release in both roles. The releases between the oldest and the newest are marked as slow."""
    intermediate = list(RELEASES)[1:-1]
    for version, parent in product(RELEASES, ["released parent", "current parent"]):
        marks = [pytest.mark.slow] if version in intermediate else []
        yield pytest.param((version, parent), marks=marks, id=f"{version} {parent}")


@contextmanager
def open_consortium(root, version, parent):
    with open_fixture(f"{RELEASES[version]}/package") as content:
        content.extractall(root / "released")
    with (
        open_party(root / "released", root / "state") as (released, released_version),
        open_party(ROOT, root / "state") as (current, current_version),
    ):
        assert current_version == fedbucket.__version__
        assert released_version == version
        if parent == "released parent":
            parties = (released, current)
        else:
            parties = (current, released)
        yield MixedConsortium(root, *parties, released, version)


@pytest.fixture(scope="module", params=list(list_pairings()))
def consortium(request, tmp_path_factory):
    with open_consortium(tmp_path_factory.mktemp("mixed").resolve(), *request.param) as opened:
        yield opened


@pytest.mark.parametrize("parent", ["released parent", "current parent"])
def test_fedavg_keeps_version_1_beside_0_11_0(tmp_path, parent):
    with open_consortium(tmp_path.resolve(), "0.11.0", parent) as consortium:
        root = consortium.root
        (current,) = set(consortium.members.values()) - {consortium.released}
        consortium.run_study("before", "pilot/federation.toml", "--counts")  # every party has then sent a heartbeat
        current(root, "new", "net", "--rounds", 4)
        for folder in ("net", *(f"{site}/tasks" for site in SITES)):
            (root / folder).mkdir(exist_ok=True)
            (root / folder / "task.py").write_text(NORMALISED_TASK)
        options = ("net/federation.toml", "--task", "net/task.py")

        started = " ".join(consortium.run_study("net", *options, coordinator=current).split())

        assert "leaves out FedAvg's rules" in started
        assert "(0.11.0)" in started
        consortium.assert_complete("net")
        train = read_settings(open_store(consortium.url), "grove.net").train
        assert (train.moment_weights, train.fedavg_version) == (True, 1)
        demand = ("--name", "newer", "--set", "train.fedavg_version=2", "--purpose", "Why?")
        demanded = current(root, "start", *options, "--parent", consortium.url, *demand)
        assert "must upgrade first" in " ".join(demanded.split())
        older_site = next(site for site, member in consortium.members.items() if member is consortium.released)
        refusal = consortium.released(
            root / older_site, "approve", "client.toml", "--study", "newer", "--yes", expected=1
        )
        assert "0.12.0" in refusal


def test_a_released_client_runs_beside_its_members_dictionary(consortium):
    """A member may publish from an upgraded machine, while its functions still run the release."""
    site = consortium.describing_site
    consortium.released(consortium.root / site, "client", "run", "client.toml", "--once")
    assert len(list((consortium.root / "parent/grove/updates" / site / "_dictionaries").iterdir())) == 1


def test_private_masked_model_is_the_same_at_every_member(consortium):
    replace_in(consortium.root / "pilot/federation.toml", r"^rounds = \d+", "rounds = 3")
    consortium.run_study("model", "pilot/federation.toml")
    consortium.assert_complete("model")
    model = "models/grove.model/model.safetensors"
    predicted = {
        member(consortium.root / site, "predict", model, "../new.csv") for site, member in consortium.members.items()
    }
    assert len(predicted) == 1
    # new.csv has four rows, in order of dose.
    _header, lowest_dose, _, _, highest_dose = predicted.pop().splitlines()
    assert lowest_dose.split(",")[0] == "well"
    assert highest_dose.split(",")[0] == "ill"
    for site, member in consortium.members.items():
        ledger = json.loads(member(consortium.root / site, "privacy", "ledger", "client.toml", "--json"))
        assert ledger["epsilon_spent"] > 3.9  # the study has the default ε = 4


def test_an_exact_regression_counts_the_rows_of_all_members(consortium):
    consortium.draft("odds", *GLM, "--no-privacy")
    consortium.run_study("odds", "odds/federation.toml")
    consortium.assert_complete("odds")
    estimates = fedbucket.load(consortium.root / "a/models/grove.odds/model.safetensors").estimates
    assert estimates.rows == 1500  # three sites of 500 rows


def test_both_versions_read_the_same_baseline_table(consortium):
    consortium.run_study("baseline", "pilot/federation.toml", "--statistics", "--by", "route")
    consortium.assert_complete("baseline")
    reading = ("statistics", "--parent", consortium.url, "--study", "grove.baseline", "--json")
    parties = set(consortium.members.values())  # one per version
    outputs = [party(consortium.root, *reading) for party in parties]
    first, second = map(json.loads, outputs)
    assert first["columns"] == second["columns"]


def find_heartbeat_senders(bucket):
    """Return the SENDER of each SENDER/_heartbeats/FILE: a site's id, or "public" for the parent."""
    return {path.parent.parent.name for path in bucket.rglob("_heartbeats/*")}


def test_release_tolerates_heartbeats_and_version_files(consortium):
    """The tests above cover running a study. This one covers the release's other commands that read the bucket."""
    consortium.run_study("beside", "pilot/federation.toml", "--statistics")
    is_current_parent = consortium.parent is not consortium.released
    bucket = consortium.root / "parent/grove"
    senders = find_heartbeat_senders(bucket)
    current_sites = {site for site, member in consortium.members.items() if member is not consortium.released}
    # version.json names the oldest version that can run the study. The list is empty if there is no such file.
    required_versions = [json.loads(path.read_text())["version"] for path in bucket.glob("public/beside/version.json")]
    if consortium.version == "0.2.0" and is_current_parent:  # 0.2.0 writes neither heartbeats nor version.json
        assert senders == current_sites | {"public"}
        assert required_versions == ["0.2.0"]
    elif consortium.version == "0.2.0":
        assert senders == current_sites
        assert required_versions == []
    else:
        assert senders == {*SITES, "public"}
        assert required_versions in (["0.2.0"], ["0.3.0"], ["0.8.0"], [consortium.version])
    where = ("--parent", consortium.url, "--study", "grove.beside")
    consortium.released(consortium.root, "studies", consortium.url)
    consortium.released(consortium.root, "prune", *where, "--keep", 1, "--yes")
    for site in SITES:  # the release must also work in the folder of a site that has run the current version
        consortium.released(consortium.root / site, "studies", "client.toml")
        consortium.released(consortium.root / site, "client", "run", "client.toml", "--once")
    assert find_heartbeat_senders(bucket) == senders


def test_study_of_0_3_0_runs_or_needs_confirmation(consortium):
    """This comes last: `approve` of 0.2.0 fails once its consortium has a study that it cannot read."""
    if consortium.version == "0.2.0":
        assert_confirmation_is_needed(consortium)
    else:
        assert_named_table_is_counted(consortium)


def assert_named_table_is_counted(consortium):
    for site, member in consortium.members.items():
        lines = (consortium.root / f"{site}.csv").read_text().splitlines(keepends=True)
        (consortium.root / site / "visits.csv").write_text("".join(lines[:201]))  # the header and 200 rows
        member(consortium.root / site, "offer", "client.toml", "--table", "visits", "--data", "visits.csv", "--yes")
    exact = ("--set", "privacy.mechanism=none")
    consortium.run_study("visits", "pilot/federation.toml", "--table", "visits", "--counts", *exact)
    consortium.assert_complete("visits")
    for party in set(consortium.members.values()):
        assert "600 rows" in party(consortium.root, "statistics", "--parent", consortium.url, "--study", "grove.visits")


def assert_confirmation_is_needed(consortium):
    """Assert that a study with `table.noun`, a setting that 0.2.0 cannot read, starts only with `--yes`."""
    (current,) = {consortium.parent, *consortium.members.values()} - {consortium.released}
    consortium.run_study("before", "pilot/federation.toml", "--statistics")
    start = ("start", "--parent", consortium.url, "--from", "before", "--name", "newer", "--set", "table.noun=patient")
    refusal = " ".join(current(consortium.root, *start, expected=1).split())
    outdated = [site for site, member in consortium.members.items() if member is consortium.released]
    assert f"{' and '.join(outdated)} may still run 0.2.0" in refusal
    if consortium.parent is consortium.released:  # 0.2.0 sends no heartbeat that would state its version
        assert "the coordinator is unknown" in refusal
    else:
        assert "the coordinator is unknown" not in refusal
    assert not (consortium.root / "parent/grove/public/newer").exists()
    current(consortium.root, *start, "--yes")
    stated = json.loads((consortium.root / "parent/grove/public/newer/version.json").read_text())
    assert stated["version"] == "0.3.0"
