"""`python -m emulation.consortium`: run three studies on two tables, without restarting any emulated cloud function.

The parent and one hospital are in Google Cloud, and two hospitals are in Azure. Each party runs the documented
commands. Commands in Azure must not need Google credentials, so for them, Cloud Storage is replaced by a local server
that refuses and counts every request. The data are synthetic.
"""

import io
import re
import shlex
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, chdir, contextmanager, redirect_stdout
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from zipfile import ZipFile

import click
import numpy as np
import tomlkit

import emulation
from fedbucket.deployment.cloud.packaging import package
from fedbucket.local.emulators.events.router import Router
from fedbucket.local.emulators.functions import start_functions
from fedbucket.local.emulators.hosts.process import Process
from fedbucket.local.emulators.placement import TIME_LIMIT, Cloud
from fedbucket.local.emulators.storage import in_environment
from fedbucket.local.emulators.stores.buckets import make_bucket
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.invitations import read_invitation
from fedbucket.protocol.consortium.records import proposal_key
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.records import Finished
from fedbucket.protocol.stores import exists, open_store
from fedbucket.studies.members import joining
from fedbucket.ui.cli import main as fedbucket
from fedbucket.ui.cli.terminal import plain_errors

PARENT = "gs://parent"
MEMBERS: Mapping[str, Cloud] = {"hospital-a": "gcp", "clinic-b": "azure", "clinic-c": "azure"}
STUDIES: Mapping[str, str] = {  # each study's arguments to `fedbucket start`
    "readmission": "federation.toml --purpose 'Predict readmission' --secure-aggregation",
    "births": "births.toml --table births --statistics --counts --name births --purpose 'Count the births'",
    "stricter": "--from readmission --name stricter --set privacy.epsilon=2",
}
_BUCKET_SETTINGS = ("state", "inbox", "approvals", "masking_keys")  # the client settings that each name a bucket
_CONSORTIUM = "cardio"
_ROWS = 400
_POLL_INTERVAL = 0.3  # seconds
_TIMER_PERIOD = 2.0  # seconds between two firings of a function's timer
_STEP_TIMEOUT = 300.0  # seconds for one step, on a busy machine
_MARKER_FILE = ".emulated-consortium"  # marks a folder as an earlier run's, which the next run may delete
_DRAFT = {
    "name": "readmission",
    "rounds": 1,
    "round": {"quorum": 3, "deadline": "2h"},
    "privacy": {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0},
    "table": {
        "version": 2,
        "task": "classification",
        "target": "readmitted",
        "model": "additive",
        "columns": {
            "readmitted": {"kind": "category", "levels": ["no", "yes"]},
            "ward": {"kind": "category", "levels": ["cardiology", "surgery"]},
        },
    },
    "client": [{"id": client, "examples": _ROWS} for client in MEMBERS],
}


_BIRTHS_DRAFT = _DRAFT | {
    "name": "births",
    "table": {
        "version": 2,
        "task": "classification",
        "target": "ventilated",
        "model": "additive",
        "columns": {
            "ventilated": {"kind": "category", "levels": ["no", "yes"]},
            "preterm": {"kind": "category", "levels": ["no", "yes"]},
        },
    },
}


def _upload_admissions(bucket: str, seed: int) -> dict[str, str]:
    open_store(bucket).create("rows.csv", _generate_admissions(seed))
    return {"data": f"{bucket}/rows.csv"}


@dataclass(frozen=True)
class StudySetup:
    """The study settings and the data of an emulated consortium. The default is a table of admissions.

    Attributes:
        draft: the content of the parent's federation.toml.
        upload: fills a member's data bucket, given its URL and a seed, and returns the settings that name the data.
        encoders: whether the members' packages run pretrained encoders.
    """

    draft: Mapping[str, Any] = field(default_factory=_DRAFT.copy)
    upload: Callable[[str, int], dict[str, str]] = _upload_admissions
    encoders: bool = False


@dataclass
class Outcome:
    """The result of an emulated consortium.

    Attributes:
        endings: the result of each study.
        refused_requests: the paths that members in Azure requested from Cloud Storage.
        processes: the number of function hosts that still run after the last study. No host is ever restarted.
        masking_keys_left: the number of keys in all members' key buckets, after all studies.
    """

    endings: dict[str, Finished] = field(default_factory=dict)
    refused_requests: list[str] = field(default_factory=list)
    processes: int = 0
    masking_keys_left: int = 0


@dataclass(frozen=True)
class _Parties:
    """Runs each party's commands in its own folder.

    Attributes:
        no_google: environment variables for parties in Azure. They point to the server of `_refusing_google`.
    """

    root: Path
    no_google: Mapping[str, str]

    def run(self, party: str, line: str) -> str:
        click.echo(f"{party:>10}$ fedbucket {line}")
        variables = {"XDG_STATE_HOME": str(self.root / party)}
        if MEMBERS.get(party) == "azure":
            variables.update(self.no_google)
        with chdir(self.root / party), in_environment(variables), redirect_stdout(io.StringIO()) as output:
            status = fedbucket.main(shlex.split(line), standalone_mode=False)
        if status:
            raise RunStopped(f"{party}: exit status {status}\n{output.getvalue()}")
        return output.getvalue()


def bucket_of(client: str, purpose: str) -> str:
    """Return the URL of one of a member's buckets."""
    name = f"{client}-{purpose.replace('_', '-')}"
    if MEMBERS[client] == "gcp":
        return f"gs://{name}"
    return f"az://{emulation.ACCOUNT}/{name}"


@dataclass(frozen=True)
class RunningConsortium:
    """A consortium whose functions run. `refused_requests` grows as in `Outcome`."""

    parties: _Parties
    fingerprint: str
    hosts: list[Process]
    refused_requests: list[str]


@contextmanager
def running_consortium(out: Path, setup: StudySetup) -> Iterator[RunningConsortium]:
    """Form a consortium, and run its clouds and functions within this context."""
    root = _prepare_folder(out.resolve())
    refused_requests: list[str] = []
    with Router(chaos=None, dead_letters=root / "dead-letters.jsonl") as router, ExitStack() as running:
        cloud_variables = {
            **running.enter_context(emulation.gcs(router.gcs_object)),
            **running.enter_context(emulation.azure(router.blob)),
        }
        running.enter_context(in_environment(cloud_variables))
        no_google = running.enter_context(_refusing_google(refused_requests))
        parties = _Parties(root, no_google)
        fingerprint = _form_consortium(parties, setup)

        hosts = []
        for party in ("parent", *MEMBERS):
            hosts += _deploy(root, party, cloud_variables, router, running, encoders=setup.encoders)
        # Each member has offered its table "births". Wait until its functions have copied that offer to the parent.
        for client in MEMBERS:
            _wait_for(PARENT, str(keys.Offer(_CONSORTIUM, client, "births", number=0)), root)
        yield RunningConsortium(parties, fingerprint, hosts, refused_requests)


def run_consortium(out: Path, studies: Mapping[str, str] = STUDIES, subject: StudySetup | None = None) -> Outcome:
    """Form a consortium, start its functions, and run the studies; raises RunStopped if one stalls.

    The studies that start from a draft file run first, concurrently. The studies that are derived with --from follow.
    """
    with running_consortium(out, subject or StudySetup()) as consortium:
        outcome = Outcome(refused_requests=consortium.refused_requests)
        drafted_studies = {study: options for study, options in studies.items() if "--from" not in options}
        derived_studies = {study: options for study, options in studies.items() if "--from" in options}
        outcome.endings |= _run_concurrently(consortium.parties, drafted_studies, consortium.fingerprint)
        outcome.endings |= _run_concurrently(consortium.parties, derived_studies, consortium.fingerprint)

        outcome.processes = sum(host.exit_status is None for host in consortium.hosts)
        for client in MEMBERS:
            key_store = open_store(bucket_of(client, "masking_keys"))
            outcome.masking_keys_left += len(list(key_store.list("")))
    return outcome


def _run_concurrently(parties: _Parties, studies: Mapping[str, str], fingerprint: str) -> dict[str, Finished]:
    for options in studies.values():
        parties.run("parent", f"start {options} --parent {PARENT} --yes")
    for study in studies:
        _approve(parties, study, fingerprint)
    return {study: _wait_for_ending(parties.root, study) for study in studies}


def _prepare_folder(root: Path) -> Path:
    """Create an empty folder for each party, after deleting any earlier run in `root`."""
    if (root / _MARKER_FILE).exists():
        shutil.rmtree(root)
    elif any(root.glob("*")):
        raise RunStopped(f"{root} holds something else: choose another folder with --out")
    for party in ("parent", *MEMBERS):
        (root / party).mkdir(parents=True)
    (root / _MARKER_FILE).touch()
    return root


def _form_consortium(parties: _Parties, setup: StudySetup) -> str:
    """Form the consortium with `invite`, `join`, `offer` and `admit`, and return the member list's fingerprint.

    This also creates the buckets and the client settings, which Terraform does in a real deployment.
    """
    make_bucket(PARENT)
    (parties.root / "parent/federation.toml").write_text(tomlkit.dumps(setup.draft), encoding="utf-8")
    (parties.root / "parent/births.toml").write_text(tomlkit.dumps(_BIRTHS_DRAFT), encoding="utf-8")
    parties.run("parent", f"invite federation.toml --name {_CONSORTIUM} --parent {PARENT} --yes")
    invitation = read_invitation(parties.root / f"parent/{_CONSORTIUM}.invitation.json")
    for seed, client in enumerate(MEMBERS):
        for purpose in (*_BUCKET_SETTINGS, "data"):
            make_bucket(bucket_of(client, purpose))
        data_bucket = bucket_of(client, "data")
        settings = {"id": client, "time_limit": f"{TIME_LIMIT}s"}
        settings |= setup.upload(data_bucket, seed)
        settings |= {purpose: bucket_of(client, purpose) for purpose in _BUCKET_SETTINGS}
        draft = joining.Draft(parties.root / client / "client.toml", tomlkit.dumps(settings))
        # Write the membership before `join`, which keeps it. `relayed` makes commands read the functions' copies of the
        # parent's objects, instead of the parent's bucket.
        joining.add_membership(draft, invitation, relayed=True).write()
        parties.run(client, f"join ../parent/{_CONSORTIUM}.invitation.json --budget 10")

        births_per_outcome = 80
        births_csv = b"preterm,ventilated\n" + b"no,no\nyes,yes\n" * births_per_outcome
        open_store(data_bucket).create("births.csv", births_csv)
        parties.run(client, f"offer client.toml --table births --data {data_bucket}/births.csv --yes")

    cards = " ".join(f"../{client}/{client}.card.json" for client in MEMBERS)
    output = parties.run("parent", f"admit {cards} --parent {PARENT}")
    return str(re.findall(r"fingerprint: (\S+)", output)[0])


def _generate_admissions(seed: int) -> bytes:
    generator = np.random.default_rng(seed)
    wards = generator.choice(["cardiology", "surgery"], _ROWS)
    risks = np.where(wards == "cardiology", 0.7, 0.2)
    outcomes = np.where(generator.random(_ROWS) < risks, "yes", "no")
    rows = [f"{ward},{outcome}\n" for ward, outcome in zip(wards, outcomes, strict=True)]
    return "".join(["ward,readmitted\n", *rows]).encode()


def _deploy(
    root: Path, party: str, cloud_variables: Mapping[str, str], router: Router, running: ExitStack, encoders: bool
) -> list[Process]:
    """Unpack a party's package, start its functions, and subscribe them to the events of its bucket."""
    cloud: Cloud = "gcp" if party == "parent" else MEMBERS[party]
    folder = root / party
    if party == "parent":
        bucket = PARENT
        variables = {"FEDBUCKET_PARENT": f'bucket = "{PARENT}"\ntime_limit = "{TIME_LIMIT}s"\n'}
    else:
        bucket = bucket_of(party, "inbox")
        variables = {"FEDBUCKET_CLIENT": (folder / "client.toml").read_text("utf-8")}
    parent_zip, client_zip = package(cloud, folder / "dist", tasks=[], tables=not encoders, encoders=encoders)
    with ZipFile(parent_zip if party == "parent" else client_zip) as content:
        content.extractall(folder / "function")
    environment = {**cloud_variables, **variables, "TMPDIR": str(folder), "OMP_NUM_THREADS": "1"}
    log = folder / "functions.log"
    return start_functions(folder / "function", cloud, bucket, environment, log, router, _TIMER_PERIOD, running)


def _approve(parties: _Parties, study: str, fingerprint: str) -> None:
    """Wait until each member's functions have copied the proposal into its state bucket, and approve it there."""
    for client in MEMBERS:
        _wait_for(bucket_of(client, "state"), proposal_key(keys.study_name(_CONSORTIUM, study)), parties.root)
        parties.run(client, f"approve client.toml {study} --yes --fingerprint {fingerprint}")


def _wait_for_ending(root: Path, study: str) -> Finished:
    """Wait until every member's functions have recorded the end of a study, and return how it ended."""
    name = keys.study_name(_CONSORTIUM, study)
    for client in MEMBERS:
        _wait_for(bucket_of(client, "state"), str(keys.Closed(name)), root)
    key = str(keys.Finished(name))
    state = open_store(bucket_of("clinic-b", "state"))  # any member's copy would do
    return Finished.from_bytes(state.read(key), key)


def _wait_for(bucket: str, key: str, root: Path) -> None:
    store = open_store(bucket)
    deadline = time.monotonic() + _STEP_TIMEOUT
    while not exists(store, key):
        if time.monotonic() > deadline:
            raise RunStopped(f"{key} did not appear in {store.url}: see {root}/*/functions.log")
        time.sleep(_POLL_INTERVAL)


@contextmanager
def _refusing_google(requests: list[str]) -> Iterator[Mapping[str, str]]:
    """Serve a fake Cloud Storage that answers 403 to every request, and appends the request's path to `requests`.

    Yields:
        The environment variables that direct Google's SDK to this server.
    """

    class Refusal(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            requests.append(self.path)
            self.send_error(403)

        do_POST = do_PUT = do_DELETE = do_GET  # noqa: N815 - the names that http.server calls

        def log_message(self, *_: Any) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Refusal) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield {"STORAGE_EMULATOR_HOST": f"http://127.0.0.1:{server.server_port}"}
        finally:
            server.shutdown()


@click.command()
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), default=Path("runs/emulate-consortium"))
def main(out: Path) -> None:
    """Run three studies of a consortium across emulated clouds."""
    with plain_errors():
        outcome = run_consortium(out)
    for study, finished in outcome.endings.items():
        click.echo(f"{study}: final model {finished.round}, reason: {finished.reason}")
    click.echo(
        f"{outcome.processes} function processes served all studies without a restart. Commands at sites in Azure sent "
        f"{len(outcome.refused_requests)} requests to the coordinator's cloud. "
        f"Masking keys left: {outcome.masking_keys_left}."
    )
    # A study that has run all its rounds ends with the reason "rounds".
    is_complete = all(finished.reason == "rounds" for finished in outcome.endings.values())
    if not is_complete or outcome.refused_requests or outcome.masking_keys_left:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
