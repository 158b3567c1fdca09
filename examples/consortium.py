"""`python -m examples.consortium`: the commands of docs/how-to/consortium.md, with one folder per party.

Three hospitals join with a table of admissions, and then offer a table of births. Two concurrent studies count the
rows of the two tables. A third study fits a model with differential privacy and secure aggregation. A fourth hospital
joins, and the model is validated at all four. The last study continues while one hospital is offline, and is then
stopped. The data are synthetic.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path

import click
import numpy as np

from fedbucket.protocol import keys

HOSPITALS = ("basel", "genoa", "lyon")
NEWCOMER = "porto"
# The full names of the studies. FIRST and SECOND are the two that train a model.
FIRST = "cardio.readmission"
SECOND = "cardio.stricter"
COUNTS = "cardio.eligible"
VALIDATION = "cardio.readmission-validation"
BIRTHS = "cardio.births"
_ADMISSIONS_PER_HOSPITAL = 600
_BIRTHS_PER_HOSPITAL = 150
_SECOND_STUDY_ROUNDS = 30
_STEP_TIMEOUT = 600  # seconds for one step, on a busy machine

Grant = Callable[[str, Path], Mapping[str, str]]
"""Given a party and its S3 policy file, creates its access key and returns the environment variables for it."""


class Parties:
    """Runs each party's commands in its own folder, and counts them by phase.

    Args:
        administrator: the parent's initial environment variables, with the credentials for its bucket.

    Attributes:
        phase: the label under which the next commands are counted.
        commands: for each phase, how often each command was run.
        environments: each party's own environment variables.
        edited: the settings files that changed other than through a command.
    """

    def __init__(self, root: Path, administrator: Mapping[str, str]) -> None:
        self.root = root
        self.phase = ""
        self.commands: dict[str, Counter[str]] = {}
        self.environments: dict[str, Mapping[str, str]] = {"parent": administrator}
        self.edited: set[Path] = set()
        self._services: dict[str, subprocess.Popen[bytes]] = {}
        self._settings_after_last_command: dict[Path, bytes] = {}

    def run(self, party: str, line: str) -> str:
        """Run a command to its end, and return its output."""
        command, environment = self._prepare(party, line)
        process = subprocess.run(
            command, cwd=self.root / party, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
        )
        if process.returncode:
            raise click.ClickException(f"exit status {process.returncode}:\n{process.stdout}{process.stderr}")
        self._settings_after_last_command = self._read_settings()
        return process.stdout

    def serve(self, party: str, line: str) -> None:
        """Start a command that keeps running, with its output in the party's service.log."""
        command, environment = self._prepare(party, line)
        with (self.root / party / "service.log").open("ab") as log:
            self._services[party] = subprocess.Popen(
                command, cwd=self.root / party, env=environment, stdout=log, stderr=log
            )

    def shut_down(self, *parties: str) -> None:
        """Stop the commands that `serve` started for these parties, or for all parties if none is named."""
        for party in parties or list(self._services):
            service = self._services.pop(party)
            service.terminate()
            service.wait()

    def send(self, sender: str, name: str, recipient: str) -> None:
        """Copy a file to another party, as an email would."""
        shutil.copy(self.root / sender / name, self.root / recipient / name)

    def state(self, hospital: str, key: object) -> Path:
        """Return the path of an object in a hospital's private state.

        A `keys.Release` appears there when the hospital answers a round, and a `keys.Closed` when a study has ended.
        """
        return self.root / hospital / "private" / hospital / "state" / str(key)

    def wait_for(self, *paths: Path) -> None:
        """Wait until these files exist."""
        deadline = time.monotonic() + _STEP_TIMEOUT
        while True:
            missing = [path for path in paths if not path.exists()]
            if not missing:
                return
            exit_codes = (service.poll() for service in self._services.values())  # None for a running service
            has_crashed = any(code is not None for code in exit_codes)
            if has_crashed or time.monotonic() > deadline:
                raise click.ClickException(f"{missing[0]} did not appear: see service.log in {self.root}/*/")
            time.sleep(0.1)

    def _prepare(self, party: str, line: str) -> tuple[list[str], dict[str, str]]:
        """Print and count a command, record any edited settings, and return the command's arguments and environment."""
        click.echo(f"{party:>7}$ fedbucket {line}")
        command_name = line.split()[0]
        counts = self.commands.setdefault(self.phase, Counter())
        counts[command_name] += 1
        for path, text in self._read_settings().items():
            if text != self._settings_after_last_command.get(path):
                self.edited.add(path)
        variables = {"XDG_STATE_HOME": str(self.root / party / ".state"), **self.environments.get(party, {})}
        return [sys.executable, "-m", "fedbucket", *shlex.split(line)], os.environ | variables

    def _read_settings(self) -> dict[Path, bytes]:
        paths: list[Path] = []
        # Running clients remove their temporary folders. `os.walk` skips a vanished folder, where `Path.glob` can fail.
        for folder, _, names in os.walk(self.root):
            paths += [Path(folder, name) for name in names if name.endswith(".toml")]
        return {path: path.read_bytes() for path in paths}


def write_admissions(path: Path, seed: int) -> None:
    """Write synthetic admissions, in which age and length of stay raise the risk of readmission."""
    generator = np.random.default_rng(seed)
    ages = generator.integers(30, 95, _ADMISSIONS_PER_HOSPITAL)
    days = generator.integers(1, 21, _ADMISSIONS_PER_HOSPITAL)
    log_odds = (ages - 62) / 10 + (days - 10) / 4
    readmitted = generator.logistic(size=_ADMISSIONS_PER_HOSPITAL) < log_odds  # true with probability sigmoid(log_odds)
    labels = np.where(readmitted, "yes", "no")
    rows = (f"{age},{stay},{label}\n" for age, stay, label in zip(ages, days, labels, strict=True))
    path.parent.mkdir(parents=True)
    path.write_text("age,days,readmitted\n" + "".join(rows), encoding="utf-8")


def write_births(path: Path, seed: int) -> None:
    """Write synthetic births, a table with other columns than the admissions."""
    weeks = np.random.default_rng(seed).integers(28, 42, _BIRTHS_PER_HOSPITAL)
    rows = (f"{week},{'yes' if week < 33 else 'no'}\n" for week in weeks)
    path.write_text("weeks,ventilated\n" + "".join(rows), encoding="utf-8")


def admit(parties: Parties, bucket: str, hospitals: tuple[str, ...], grant: Grant | None) -> str:
    """Let hospitals join, admit them and start their clients; return the member list's fingerprint."""
    for hospital in hospitals:
        parties.send("parent", "cardio.invitation.json", hospital)
        parties.run(hospital, f"join cardio.invitation.json --id {hospital} --data admissions.csv --budget 10")
        parties.send(hospital, f"{hospital}.card.json", "parent")
    cards = " ".join(f"{hospital}.card.json" for hospital in hospitals)
    output = parties.run("parent", f"admit {cards} --parent {bucket}")
    for hospital in hospitals:
        if grant is not None:
            parties.environments[hospital] = grant(hospital, parties.root / f"parent/policies/client-{hospital}.json")
        parties.serve(hospital, "client run client.toml --every 1")
    return str(re.findall(r"fingerprint: (\S+)", output)[0])


def approve_and_finish(parties: Parties, study: str, hospitals: tuple[str, ...], fingerprint: str) -> None:
    """Let each hospital approve a study, and wait for its end."""
    for hospital in hospitals:
        parties.run(hospital, f"approve client.toml --study {study} --yes --fingerprint {fingerprint}")
    parties.wait_for(*(parties.state(hospital, keys.Closed(study)) for hospital in hospitals))


def count_two_tables(parties: Parties, bucket: str, fingerprint: str) -> None:
    """Offer the table of births, then count births and patients in two concurrent studies, with no client restart."""
    parties.phase = "a second table"
    for hospital in HOSPITALS:
        parties.run(hospital, "offer client.toml --table births --data births.csv --yes")
    parties.run("parent", "new births --from births.csv")
    options = "--table births --statistics --counts --name births --purpose 'Count the births'"
    parties.run("parent", f"start births/federation.toml --parent {bucket} {options}")
    parties.phase = "counts"
    options = "--statistics --counts --per-site --name eligible --purpose 'Count the patients'"
    parties.run("parent", f"start readmission/federation.toml --parent {bucket} {options}")
    for hospital in HOSPITALS:
        for study in (COUNTS, BIRTHS):
            parties.run(hospital, f"approve client.toml --study {study} --yes --fingerprint {fingerprint}")
    for study in (COUNTS, BIRTHS):
        parties.wait_for(*(parties.state(hospital, keys.Closed(study)) for hospital in HOSPITALS))
        click.echo(parties.run("parent", f"statistics --parent {bucket} --study {study}"))


def run_first_study(parties: Parties, bucket: str, grant: Grant | None) -> None:
    """Form the consortium, count its patients, and run a study to its end."""
    parties.phase = "first study"
    parties.run("parent", "new readmission --from pilot.csv")
    parties.run("parent", f"invite readmission/federation.toml --parent {bucket} --name cardio")
    fingerprint = admit(parties, bucket, HOSPITALS, grant)
    if grant is not None:
        parties.environments["parent"] = grant("parent", parties.root / "parent/policies/parent.json")
    parties.serve("parent", f"parent run --parent {bucket} --every 1")
    count_two_tables(parties, bucket, fingerprint)
    parties.phase = "first study"  # `count_two_tables` has changed the phase
    purpose = "--purpose 'Predict readmission'"
    parties.run("parent", f"start readmission/federation.toml --parent {bucket} {purpose} --set rounds=2")
    approve_and_finish(parties, FIRST, HOSPITALS, fingerprint)


def run_second_study(parties: Parties, bucket: str, grant: Grant | None) -> None:
    """Admit a fourth hospital, validate the model, and start a study. Stop it after one hospital has missed a round."""
    parties.phase = "a fourth hospital joins"
    fingerprint = admit(parties, bucket, (NEWCOMER,), grant)
    parties.phase = "validation"
    parties.run("parent", f"start --validate readmission --parent {bucket} --set privacy.epsilon=2")
    approve_and_finish(parties, VALIDATION, (*HOSPITALS, NEWCOMER), fingerprint)
    parties.run("parent", f"export --parent {bucket} --study {VALIDATION} --to csv --out validation")
    parties.phase = "second study"
    changes = f"--set privacy.epsilon=2 --set rounds={_SECOND_STUDY_ROUNDS} --set round.deadline=2s"
    parties.run("parent", f"start --from readmission --name stricter {changes} --parent {bucket}")
    for hospital in (*HOSPITALS, NEWCOMER):
        parties.run(hospital, f"approve client.toml --study stricter --yes --fingerprint {fingerprint}")
    parties.wait_for(parties.state("lyon", keys.Release(SECOND, 0)))
    parties.phase = "absence, stop and predict"
    click.echo("   lyon goes offline")
    parties.shut_down("lyon")
    # Find the first round that lyon has not answered. Once basel answers the next round, the missed one has closed.
    releases = {round_: parties.state("lyon", keys.Release(SECOND, round_)) for round_ in range(_SECOND_STUDY_ROUNDS)}
    missed_round = next(round_ for round_, path in releases.items() if not path.exists())
    parties.wait_for(parties.state("basel", keys.Release(SECOND, missed_round + 1)))
    click.echo(f"   round {missed_round} closed without lyon")
    parties.serve("lyon", "client run client.toml --every 1")
    parties.run("parent", f"stop --parent {bucket} --study {SECOND} --yes")
    parties.wait_for(*(parties.state(hospital, keys.Closed(SECOND)) for hospital in (*HOSPITALS, NEWCOMER)))


def run_studies(root: Path, bucket: str, administrator: Mapping[str, str], grant: Grant | None = None) -> Parties:
    """Run all studies and `predict`, and return the `Parties`, which have counted their commands.

    Args:
        bucket: the URL of the parent bucket.
        administrator: the environment variables with which the parent reaches that bucket until it has its own key.
        grant: creates each party's access key. None if the bucket needs no keys.
    """
    # The parent uses its own two tables only to draft the studies' schemas.
    write_admissions(root / "parent/pilot.csv", seed=0)
    for seed, hospital in enumerate((*HOSPITALS, NEWCOMER), start=1):
        write_admissions(root / hospital / "admissions.csv", seed)
    for seed, party in enumerate(("parent", *HOSPITALS)):
        write_births(root / party / "births.csv", seed)
    parties = Parties(root, administrator)
    try:
        run_first_study(parties, shlex.quote(bucket), grant)
        run_second_study(parties, shlex.quote(bucket), grant)
    finally:
        parties.shut_down()
    parties.run("lyon", f"predict models/{FIRST}/model.safetensors admissions.csv --out risks.csv")
    return parties


@click.command()
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), default=Path("runs/consortium"))
def main(out: Path) -> None:
    """Form a consortium with a local folder as its bucket, run five studies, and count the commands."""
    if out.exists():
        raise click.ClickException(f"{out} exists already: remove it, or name another folder with --out")
    parties = run_studies(out.resolve(), (out.resolve() / "bucket").as_uri(), administrator={})
    click.echo()
    for phase, commands in parties.commands.items():
        listed = ", ".join(f"{number} {name}" for name, number in commands.items())
        click.echo(f"{phase}: {commands.total()} commands ({listed})")
    click.echo(f"hand-edited files: {len(parties.edited)}\npredictions: {out / 'lyon/risks.csv'}")
    click.echo(f"validation: {out / 'parent/validation'}")


if __name__ == "__main__":
    main()
