"""A consortium in folders, whose members use the commands on real tables."""

import json
import os
from pathlib import Path

import numpy as np
from click.testing import CliRunner

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.studies import propose
from fedbucket.client.consortium import relay
from fedbucket.client.consortium.cards import record_card
from fedbucket.client.consortium.private_keys import create_signing_key
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.runtime.client_side import deployed, member_of
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.invitations import Card
from fedbucket.protocol.consortium.records import MemberEntry, Members, list_member_lists, read_members
from fedbucket.protocol.consortium.signatures import verifying_key
from fedbucket.protocol.settings import FederationSettings, read_client, validate
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from fedbucket.ui.cli import main
from tests.support.settings import with_methods

NAME = "grove"
ID = "1" * 64
ROWS = 400
WEIGHTS = layout.dump({"weight": np.zeros(1, np.float32)}, {})  # the initial model of a task that never runs
PRIVACY = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
TABLE = {
    "version": 2,
    "task": "classification",
    "target": "sick",
    "model": "additive",
    "columns": {
        "sick": {"kind": "category", "levels": ["no", "yes"]},
        "smoker": {"kind": "category", "levels": ["no", "yes"]},
    },
}
CLIENT = """id = "{client}"
data = "rows.csv"
state = "{folder}/state"
approvals = "{folder}/approvals"
masking_keys = "{folder}/keys"
budget = {{ unit = "example", adjacency = "add-or-remove", epsilon = {budget}, delta = 1e-5 }}
[[consortium]]
name = "grove"
id = "{id}"
parent = "{parent}"
"""


def run(*arguments, **options):
    """Run a command, and return click's result. An unhandled exception propagates to the test."""
    return CliRunner().invoke(main, [str(argument) for argument in arguments], catch_exceptions=False, **options)


def text(result):
    """Return a command's output on one line."""
    return " ".join(result.output.split())


def read_json(*arguments):
    return json.loads(run(*arguments, "--json").stdout)


class MemberFolders:
    """The consortium "grove", with one folder for the parent bucket and one for each member.

    The member "birch" is relayed: only its cloud function can reach the parent bucket and the masking keys. To enforce
    this, birch's client.toml has unusable URLs for both, and only its function.toml has the real URLs.
    """

    def __init__(self, root: Path, clients=("alder", "birch"), budget=6.0, examples=None):
        self.examples = examples  # what each member declares, which `fedbucket start` needs
        self.root = root
        self.budget = budget
        self.entries = []
        self.bucket = open_store((root / "parent").as_uri())
        for client in clients:
            self.join(client)

    def file(self, client):
        return self.root / client / "client.toml"

    def join(self, client):
        folder = self.root / client
        folder.mkdir()
        random = np.random.default_rng(len(self.entries))
        smokers = random.random(ROWS) < 0.5
        is_exception = random.random(ROWS) < 0.2
        sick = np.where(is_exception, ~smokers, smokers)
        smoker_cells = np.where(smokers, "yes", "no")
        sick_cells = np.where(sick, "yes", "no")
        lines = [",".join(row) for row in zip(smoker_cells, sick_cells, strict=True)]
        (folder / "rows.csv").write_text("\n".join(["smoker,sick", *lines]))
        client_toml = CLIENT.format(
            client=client, folder=folder.as_uri(), budget=self.budget, id=ID, parent=self.bucket.url
        )
        (folder / "function.toml").write_text(client_toml)
        if client == "birch":
            client_toml = client_toml.replace(self.bucket.url, "file://nowhere/parent") + "relayed = true\n"
            client_toml = client_toml.replace(f"{folder.as_uri()}/keys", "file://nowhere/keys")
        self.file(client).write_text(client_toml)
        state = self.member(client).state
        Ledger(state, "data").open("example", "add-or-remove", os.urandom(32))
        key = create_signing_key(state, NAME, os.urandom)
        self.entries.append(MemberEntry(id=client, signing_key=verifying_key(key), examples=self.examples))
        record_card(state, Card(consortium=NAME, id=ID, member=self.entries[-1]))
        members = Members(consortium=NAME, id=ID, members=tuple(self.entries))
        list_number = len(list_member_lists(self.bucket, NAME))
        self.bucket.create(str(keys.Members(NAME, list_number)), members.to_bytes())

    def member(self, client):
        """Return the member with the settings of its function.toml, which has the real URLs."""
        folder = self.root / client
        settings = read_client(folder / "function.toml")
        return member_of(deployed(settings, folder, folder / "cache", "test", is_function=False), folder, "test")

    @property
    def fingerprint(self):
        return read_members(self.bucket, NAME).fingerprint

    def start(self, study="first", terms=None, model=None, task=BUILT_IN["table"], **sections):
        """Propose a study, and return its settings.

        Args:
            terms: overrides fields of the [study] section.
            model: the content of the initial model's file. By default, it is built from `task`.
            sections: replace whole sections of the settings.
        """
        study_section = {"purpose": "Who falls ill?", "members_sha256": read_members(self.bucket, NAME).sha256}
        study_section |= terms or {}
        content = {
            "name": f"{NAME}.{study}",
            "rounds": 2,
            "round": {"quorum": len(self.entries), "deadline": "1h"},
            "train": {"learning_rate": 1.0},
            "privacy": PRIVACY,
            "table": TABLE,
            "study": study_section,
            "client": [{"id": entry.id, "examples": ROWS} for entry in self.entries],
        }
        settings = validate(FederationSettings, with_methods(content | sections), "test")
        propose(self.bucket, settings, model or first_model(task, settings))
        self.sweep("birch")  # birch's commands see only the copy of the proposal that its function makes
        return settings

    def approve(self, client, *flags):
        return run("approve", self.file(client), *flags, "--yes", "--fingerprint", self.fingerprint)

    def sweep(self, client):
        """Let a member poll once: "birch" through its function, and any other member through `client run`."""
        if client == "birch":
            relay.sweep(self.member(client))
        else:
            run("client", "run", self.file(client), "--once")

    def step(self, times=1):
        """Let the parent and then every member poll, `times` times."""
        for _ in range(times):
            event_id = os.urandom(4).hex()
            parent_rounds.sweep(parent_rounds.Parent(self.bucket, open_store, time_limit=540), event_id)
            for entry in self.entries:
                self.sweep(entry.id)

    def reservations(self, client, dataset="data"):
        return list(Ledger(self.member(client).state, dataset).chain().reservations.values())
