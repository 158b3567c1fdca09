"""Hospitals with small admission tables, which have joined a consortium that has no study yet."""

import os

import numpy as np

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client.consortium import relay
from fedbucket.deployment.runtime.client_side import deployed, member_of
from fedbucket.protocol import keys
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import exists, open_store
from tests.support.studies.parties import Parties

# The two pilot clients are placeholders. A study gets its clients from the admitted members.
DRAFT = """name = "admissions"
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
noun = "patient"
[table.columns]
age = { kind = "numeric", range = [18, 100], centre = 70, scale = 12, label = "Age", unit = "years" }
died = { kind = "category", levels = ["no", "yes"] }
kidney_disease = { kind = "category", levels = ["no", "yes"], label = "Kidney disease" }
months = { kind = "numeric", range = [0, 48] }
readmitted = { kind = "category", levels = ["no", "yes"] }
[[client]]
id = "pilot"
examples = 77
[[client]]
id = "pilot-2"
examples = 77
"""
# A console form refers to a column by its index in [table.columns].
AGE = "0"
DIED = "1"
KIDNEY = "2"
MONTHS = "3"
READMITTED = "4"
_MAX_SWEEPS = 200


def write_admissions(path, seed, rows):
    """Write a table in which age and kidney disease raise the risk of readmission, and kidney disease shortens life."""
    random = np.random.default_rng(seed)
    age = random.normal(70, 12, rows).clip(18, 100)
    kidney = random.random(rows) < 0.3
    log_odds = -1.8 + 0.04 * (age - 70) + 0.9 * kidney
    risk = 1 / (1 + np.exp(-log_odds))
    readmitted = random.random(rows) < risk
    months = random.exponential(np.where(kidney, 40, 80))
    died = months < 48  # the follow-up ends after 48 months
    flags = [np.where(flag, "yes", "no") for flag in (died, kidney, readmitted)]
    cells = zip(age.round(), months.clip(0, 48).round(1), *flags, strict=True)
    path.parent.mkdir()
    lines = ["age,months,died,kidney_disease,readmitted", *(",".join(map(str, row)) for row in cells)]
    path.write_text("\n".join(lines))


class Hospitals(Parties):
    def __init__(self, root, clients, rows):
        super().__init__(root)
        self.clients = clients
        (root / "parent/federation.toml").write_text(DRAFT)
        self.parent("invite federation.toml --name cardio --coordinator 'Cardiology network office'")
        for seed, client in enumerate(clients):
            write_admissions(root / client / "rows.csv", seed, rows)
        self.admit(*clients)

    def file(self, client):
        return self.root / client / "client.toml"

    def finish(self, study):
        """Let the parent and all members poll until a study has ended, and once more so that the members clean up."""
        members = [self._open(client) for client in self.clients]
        for _ in range(_MAX_SWEEPS):
            is_finished = exists(self.store, str(keys.Finished(study)))
            event_id = os.urandom(4).hex()
            parent_rounds.sweep(parent_rounds.Parent(self.store, open_store, time_limit=540), event_id)
            for member in members:
                relay.sweep(member)
            if is_finished:
                return
        raise AssertionError(f"{study} does not finish")

    def _open(self, client):
        folder = self.root / client
        runtime = deployed(read_client(self.file(client)), folder, folder / "cache", "test", is_function=False)
        return member_of(runtime, folder, "test")
