"""A consortium whose member offers two tables."""

import json
import random
import sqlite3
from contextlib import closing
from pathlib import Path

from click.testing import CliRunner

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.deployment.runtime.client_side import deployed, member_of
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.settings import read_client
from fedbucket.protocol.stores import open_store
from fedbucket.ui.cli import main

SCHEMA = """name = "draft"
rounds = 1
round = {{ quorum = 1, deadline = "1h" }}
privacy = {privacy}
client = [{{ id = "pilot", examples = 100 }}]
[table]
version = 2
task = "classification"
model = "additive"
target = "{target}"
{person}
columns.{target} = {{ kind = "category", levels = ["no", "yes"] }}
columns.smoker = {{ kind = "category", levels = ["no", "yes"] }}
"""
PRIVATE = '{{ mechanism = "ornstein-uhlenbeck", unit = "{}", epsilon = 4.0, delta = 1e-5, clip_norm = 1.0 }}'
COUNT = "--statistics --counts"  # the options of `start` for a study that only counts the eligible rows


def write_table(path, rows, target="sick", person="patient_id", per_person=1):
    """Write a random CSV table with `per_person` rows per person. `target` and `person` are column names."""
    draw = random.Random(rows)
    lines = []
    for row in range(rows):
        person_id = row // per_person
        smoker = draw.choice(["no", "yes"])
        outcome = draw.choice(["no", "yes"])
        lines.append(f"{person_id},{smoker},{outcome}")
    Path(path).write_text("\n".join([f"{person},smoker,{target}", *lines]) + "\n")


class Network:
    """The consortium "one" in the current folder, with a coordinator and a single member, the hospital "hill".

    The member has joined with first.csv (600 rows). `offer` adds births.csv (130 rows) as the table "births".
    """

    def __init__(self, unit="example"):
        self.unit = unit
        self.url = (Path.cwd() / "bucket").as_uri()
        self.bucket = open_store(self.url)
        write_table("first.csv", 600)
        write_table("births.csv", 130, "ventilated", "mother_id", per_person=2)
        self.invite("one")
        self.run("join one.invitation.json --id hill --data first.csv --budget 20 --no-require-dp")
        self.run(f"admit hill.card.json --parent {self.url}")

    def run(self, line, status=0, **options):
        invocation = CliRunner().invoke(main, line.split(), catch_exceptions=False, **options)
        assert invocation.exit_code == status, invocation.output
        return " ".join(invocation.output.split())

    def draft(self, target="sick", person=None, unit=None):
        """Write draft.toml, and return its name. `unit` is the privacy unit, or "none" for a study without DP."""
        unit = unit or self.unit
        if unit == "none":
            privacy = '{ mechanism = "none" }'
        else:
            privacy = PRIVATE.format(unit)
        if not person and unit == "person":
            person = "patient_id"
        person_line = f'person = "{person}"' if person else ""
        Path("draft.toml").write_text(SCHEMA.format(privacy=privacy, target=target, person=person_line))
        return "draft.toml"

    def invite(self, name, **draft):
        self.run(f"invite {self.draft(**draft)} --parent {self.url} --name {name} --yes")

    def offer(self, options="", status=0):
        return self.run(f"offer client.toml --table births --data births.csv --yes {options}", status)

    def start(self, name, options=COUNT, status=0, consortium="one", **draft):
        arguments = f"--parent {self.url} --consortium {consortium} --yes --purpose trial --name {name} {options}"
        return self.run(f"start {self.draft(**draft)} {arguments}", status)

    def start_births(self, name="births", options=COUNT, **draft):
        return self.start(name, f"--table births {options}", target="ventilated", **draft)

    def approve(self, name, options="", status=0, consortium="one"):
        fingerprint = read_members(self.bucket, consortium).fingerprint
        return self.run(f"approve client.toml --study {name} --yes --fingerprint {fingerprint} {options}", status)

    def review(self, name):
        return json.loads(CliRunner().invoke(main, f"approve client.toml --study {name} --show --json".split()).stdout)

    def member(self):
        """Return the member as a newly started process would see it, with the current client.toml."""
        folder = Path.cwd()
        client = deployed(read_client(folder / "client.toml"), folder, folder / "cache", "test", is_function=False)
        return member_of(client, folder, "test")

    def sweep_parent(self):
        event_id = random.randbytes(4).hex()
        parent_rounds.sweep(parent_rounds.Parent(self.bucket, open_store, time_limit=540), event_id)

    def step(self, times=1):
        """Let the parent and then the member poll, `times` times."""
        for _ in range(times):
            self.sweep_parent()
            CliRunner().invoke(main, ["client", "run", "client.toml", "--once"], catch_exceptions=False)

    def count(self, name, consortium="one"):
        """Finish a study of counts, and return the number of eligible rows or persons, which is noised under DP."""
        self.step(3)
        self.run(f"statistics --parent {self.url} --study {consortium}.{name} --out {name}")
        _header, first_row, *_ = Path(name, "eligible.csv").read_text().splitlines()
        _label, eligible, *_ = first_row.split(",")
        return float(eligible)

    def uploads(self, name):
        """Return the keys of the member's uploads to a study, except the records of its decision and departure."""
        uploads = [info.key for info in self.bucket.list(keys.updates(f"one.{name}", "hill"))]
        return [key for key in uploads if not isinstance(keys.parse(key), keys.Decision | keys.Expiry | keys.Departure)]

    def charged(self, dataset="data"):
        """Return the names of the studies that have charges in a ledger."""
        ledger = Ledger(self.member().state, dataset)
        charges = ledger.chain().charges.values()
        return {charge.federation for charge in charges}

    def reserved(self, dataset="data"):
        """Return the names of the studies that have reservations in a ledger."""
        reservations = Ledger(self.member().state, dataset).chain().reservations
        return {reservation.federation for reservation in reservations.values()}

    def edit(self, old, new):
        text = Path("client.toml").read_text()
        assert old in text
        Path("client.toml").write_text(text.replace(old, new))

    def extract(self, where):
        """Add rows with n from 0 to 99 to a database, and run `fedbucket extract` with the SQL condition `where`."""
        with closing(sqlite3.connect("site.db")) as database:
            database.execute("CREATE TABLE IF NOT EXISTS t (n, smoker, ventilated)")
            database.executemany("INSERT INTO t VALUES (?, 'no', 'yes')", [(n,) for n in range(100)])
            database.commit()
        Path("cohort.sql").write_text(f"SELECT smoker, ventilated FROM t WHERE {where}")
        self.run("extract cohort.sql", env={"FEDBUCKET_DATABASE_URL": "sqlite:///site.db"})
