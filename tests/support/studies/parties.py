"""A parent and hospitals in separate folders, who use the command line in this process."""

import random
import shlex
from contextlib import chdir
from pathlib import Path

from click.testing import CliRunner

from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.stores import open_store
from fedbucket.ui.cli import main

DRAFT = """name = "readmission"
rounds = 2
[round]
quorum = 2
deadline = "2h"
[privacy]
mechanism = "ornstein-uhlenbeck"
unit = "example"
epsilon = 4.0
delta = 1e-5
clip_norm = 1.0
[table]
version = 2
holdout = "secret"
task = "classification"
target = "readmitted"
model = "additive"
[table.columns]
readmitted = { kind = "category", levels = ["no", "yes"] }
days = { kind = "numeric", range = [0, 30] }
[[client]]
id = "pilot"
examples = 77
[[client]]
id = "pilot-2"
examples = 77
"""


def write_table(path: Path, seed, rows=150):
    days = random.Random(seed).choices(range(31), k=rows)
    lines = ["days,readmitted", *(f"{stay},{'yes' if stay > 12 else 'no'}" for stay in days)]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n")


class Parties:
    """The parties of the consortium "cardio", whose bucket is a folder. `invite` creates the consortium."""

    def __init__(self, root: Path):
        self.root = root
        self.url = (root / "bucket").as_uri()
        self.invitation = root / "parent" / "cardio.invitation.json"
        (root / "parent").mkdir(parents=True)
        (root / "parent" / "federation.toml").write_text(DRAFT)

    def run(self, party, line, status=0):
        """Run a command in a party's folder, and return its output on one line."""
        (self.root / party).mkdir(exist_ok=True)
        with chdir(self.root / party):
            environment = {"XDG_STATE_HOME": str(self.root / "home")}
            result = CliRunner().invoke(main, shlex.split(line), env=environment, catch_exceptions=False)
        assert result.exit_code == status, f"exit status {result.exit_code}: {result.output}"
        return " ".join(result.output.split())

    def parent(self, line, status=0):
        """Run one of the parent's commands, with `--parent` added."""
        return self.run("parent", f"{line} --parent {self.url}", status)

    def invite(self):
        return self.parent("invite federation.toml --name cardio")

    def join(self, client, options="", status=0, folder=None):
        """Run `join` for a client. It works in the folder of its own name, unless `folder` names another."""
        folder = folder or client
        table = self.root / folder / "rows.csv"
        if not table.exists():
            write_table(table, seed=folder)
        line = f"join {self.invitation} --id {client} --data rows.csv --budget 10 {options}"
        return self.run(folder, line, status)

    def card(self, client, folder=None):
        return self.root / (folder or client) / f"{client}.card.json"

    def admit(self, *clients):
        """Admit these clients. One that has not joined yet also accepts studies without privacy."""
        for client in clients:
            has_joined = (self.root / client / "client.toml").exists()
            self.join(client, "" if has_joined else "--no-require-dp")
        card_paths = [str(self.card(client)) for client in clients]
        return self.parent("admit " + " ".join(card_paths))

    def approve(self, study, *clients):
        """Approve a study at these clients, and return the last one's review."""
        for client in clients:
            review = self.run(
                client, f"approve client.toml --study {study} --yes --fingerprint {self.members.fingerprint}"
            )
        return review

    def poll(self, *clients):
        """Let these clients poll once, and then the parent."""
        for client in clients:
            self.run(client, "client run client.toml --once")
        self.parent("parent run --once")

    @property
    def store(self):
        return open_store(self.url)

    @property
    def members(self):
        return read_members(self.store, "cardio")

    def files(self):
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}
