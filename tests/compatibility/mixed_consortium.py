"""A consortium whose parties run the last release or this checkout, and can upgrade at any time."""

import json
import os
import re
import subprocess
import sys
from contextlib import chdir, contextmanager
from pathlib import Path

import fedbucket
from tests.compatibility.make_fixtures import RELEASE, extract_release
from tests.compatibility.table_studies import SITES, write_tables
from tests.support.checkout import ROOT

MAX_POLLS = 80  # per study


@contextmanager
def open_party(package, state, version):
    """Start a process that imports this version of fedbucket from the folder `package`. Yield its command runner."""
    environment = os.environ | {"PYTHONPATH": str(package), "XDG_STATE_HOME": str(state)}
    command = [sys.executable, "-P", Path(__file__).with_name("party.py")]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as party:

        def run(directory, *words, expected=0):
            print(json.dumps([str(word) for word in (directory, *words)]), file=party.stdin, flush=True)
            status, stdout, all_output = json.loads(party.stdout.readline())
            assert expected in (status, None), f"{words}: {all_output}"
            return stdout if expected == 0 else " ".join(all_output.split())

        assert party.stdout.readline().strip() == version
        yield run


@contextmanager
def open_versions(folder):
    """Yield the command runners of the release and of this checkout."""
    with (
        open_party(extract_release(folder / "released"), folder / "state", RELEASE) as released,
        open_party(ROOT, folder / "state", fedbucket.__version__) as current,
    ):
        yield released, current


class MixedConsortium:
    """A parent and three members. To upgrade a party, replace `parent` or its entry in `members`.

    `released`, `parent` and `members` are command runners from `open_versions`.
    """

    def __init__(self, root, released, parent, members):
        self.root = root
        self.released = released
        self.parent = parent
        self.members = dict(zip(SITES, members, strict=True))
        self.url = (root / "parent").as_uri()
        with chdir(root):
            write_tables()
        self.draft("pilot", "--target", "outcome")
        parent(root, "invite", "pilot/federation.toml", "--parent", self.url, "--name", "grove")
        for site, member in self.members.items():
            (root / site).mkdir()
            options = ("--id", site, "--data", f"../{site}.csv", "--budget", 30, "--no-require-dp", "--new-ledger")
            member(root / site, "join", "../grove.invitation.json", *options)
        admitted = parent(root, "admit", *(f"{site}/{site}.card.json" for site in SITES), "--parent", self.url)
        (self.fingerprint,) = re.findall(r"fingerprint: (\S+)", admitted)

    def draft(self, name, *options):
        """Draft a study with the release, so that both versions understand it."""
        self.released(self.root, "new", name, *options, "--from", *(f"{site}.csv" for site in SITES))

    def start(self, name, *options):
        return self.parent(
            self.root, "start", *options, "--name", name, "--parent", self.url, "--purpose", "Why?", "--yes"
        )

    def approve(self, name):
        for site, member in self.members.items():
            options = ("--study", name, "--yes", "--fingerprint", self.fingerprint)
            member(self.root / site, "approve", "client.toml", *options)

    def poll(self):
        self.parent(self.root, "parent", "run", self.url, "--once")
        for site, member in self.members.items():
            member(self.root / site, "client", "run", "client.toml", "--once")

    def advance(self, name, until="finished.json"):
        """Poll until the study has the public object `until`."""
        for _ in range(MAX_POLLS):
            self.poll()
            if (self.root / "parent/grove/public" / name / until).exists():
                return
        raise AssertionError(f"{name} never wrote {until}")

    def run_study(self, name, *options):
        self.start(name, *options)
        self.approve(name)
        self.advance(name)

    def read_ledger(self, site):
        return json.loads(self.members[site](self.root / site, "privacy", "ledger", "client.toml", "--json"))

    def assert_complete(self, name):
        """Assert that both versions verify the study and write its report, and that no member was missing."""
        for party in {self.released, self.parent, *self.members.values()}:
            where = (self.url, "--study", f"grove.{name}")
            status = party(self.root, "status", *where, "--json")
            assert json.loads(status)["finished"] in ("rounds", "converged")
            party(self.root, "verify", *where)
            party(self.root, "report", *where, "--out", "report.html")
        cohorts = list((self.root / "parent/grove/rounds" / name).glob("*/cohort.json"))
        assert cohorts
        for cohort in cohorts:
            assert not json.loads(cohort.read_text()).get("absent")
            for site in SITES:
                assert f'"{site}"' in cohort.read_text()
