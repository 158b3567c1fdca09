"""Whether `fedbucket doctor` detects injected faults: `python -m benchmarks.doctor --json OUT`.

Each fault is injected into a deployment on emulated clouds (`benchmarks.deployment`), the command is run, and the fault
is repaired. A fault is detected if the matching check fails. A check that fails in the healthy deployment, before the
first fault or after the last, is a false alarm.
"""

import json
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import click
import tomlkit
from click.testing import CliRunner

from benchmarks.clouds.deployment import DELETES, READS_ALL, TICKETS, UPDATES, Deployment
from benchmarks.printing import publish
from emulation.rights import Grant
from fedbucket.protocol.stores import gcs, open_store
from fedbucket.ui.cli import main as fedbucket

_ANSWER_TIMEOUT = 60  # seconds to wait for functions that will answer: they may have to start, on a busy machine
_SILENCE_TIMEOUT = 6  # seconds to wait for functions that will not answer


class Fault(NamedTuple):
    """A fault in one party's deployment.

    Attributes:
        wait: the value of `doctor --wait`.
        pattern: a regular expression for the check that must fail.
        inject: returns a context manager within which the deployment has the fault.
    """

    party: str
    wait: int
    pattern: str
    inject: Callable[[Deployment], AbstractContextManager[None]]


@contextmanager
def _toggled_grants(grants: list[Grant], deployment: Deployment) -> Iterator[None]:
    """Temporarily invert `grants`: revoke a grant if the deployment has it, and otherwise add it.

    A healthy deployment has the grants UPDATES and TICKETS, and lacks DELETES and READS_ALL.
    """
    deployment.grants.symmetric_difference_update(grants)
    yield
    deployment.grants.symmetric_difference_update(grants)


@contextmanager
def _without_notifications(bucket: str, deployment: Deployment) -> Iterator[None]:
    deployment.silent.add(bucket)
    yield
    deployment.silent.discard(bucket)


@contextmanager
def _without_subscription(bucket: str, deployment: Deployment) -> Iterator[None]:
    deployment.unsubscribed.add(bucket)
    yield
    deployment.unsubscribed.discard(bucket)


@contextmanager
def _without_timer(party: str, deployment: Deployment) -> Iterator[None]:
    deployment.stopped.add(party)
    yield
    deployment.stopped.discard(party)


@contextmanager
def _skewed_clock(deployment: Deployment) -> Iterator[None]:
    deployment.ahead = 600.0  # seconds by which the storage's clock is ahead
    yield
    deployment.ahead = 0.0


@contextmanager
def _without_versions(name: str, deployment: Deployment) -> Iterator[None]:
    bucket = gcs.connect().bucket(name)
    bucket.versioning_enabled = False
    bucket.patch()
    yield
    bucket.versioning_enabled = True
    bucket.patch()


@contextmanager
def _wrong_audience(deployment: Deployment) -> Iterator[None]:
    original = deployment.sts.audience
    deployment.sts.audience = "api://another"
    deployment.restart("client")  # a new process has no cached token
    yield
    deployment.sts.audience = original
    deployment.restart("client")


@contextmanager
def _other_settings(
    party: str, changes: Mapping[str, Any], deployment: Deployment, alerts: bool = True
) -> Iterator[None]:
    deployment.restart(party, changes, alerts)
    yield
    deployment.restart(party)


@contextmanager
def _old_package(deployment: Deployment) -> Iterator[None]:
    """Edit a source file of the parent's deployed package, so that it differs from the local version."""
    source = deployment.folder / "parent/fedbucket/protocol/keys/__init__.py"
    original = source.read_bytes()
    source.write_bytes(original + b"# as it was last year\n")
    deployment.restart("parent")
    yield
    source.write_bytes(original)
    deployment.restart("parent")


@contextmanager
def _lost_state(deployment: Deployment) -> Iterator[None]:
    bucket = gcs.connect().bucket("state")
    backup = {blob.name: blob.download_as_bytes() for blob in bucket.list_blobs(prefix="ledger/")}
    for name in backup:
        bucket.blob(name).delete()
    deployment.restart("client")  # a new process has no cached objects
    yield
    for name, data in backup.items():
        open_store("gs://state").create(name, data)


FAULTS = {
    "a client cannot upload": Fault(
        "client", _ANSWER_TIMEOUT, "may create in .*/updates/", partial(_toggled_grants, [UPDATES])
    ),
    "the parent cannot write tickets": Fault(
        "parent", _ANSWER_TIMEOUT, "may create in .*/inbox/", partial(_toggled_grants, [TICKETS])
    ),
    "a client may delete updates": Fault(
        "client", _ANSWER_TIMEOUT, "must not delete from .*/updates/", partial(_toggled_grants, [DELETES])
    ),
    "a client reads others' updates": Fault(
        "client", _ANSWER_TIMEOUT, "must not list .*/updates/", partial(_toggled_grants, READS_ALL)
    ),
    "no event at the parent": Fault(
        "parent", _SILENCE_TIMEOUT, "event trigger.* no notification", partial(_without_notifications, "parent")
    ),
    "queue missing at the client": Fault(
        "client", _SILENCE_TIMEOUT, "event trigger.* no subscription", partial(_without_subscription, "inbox")
    ),
    "no timer": Fault("parent", _SILENCE_TIMEOUT, "timer trigger", partial(_without_timer, "parent")),
    "clock 10 min off": Fault("parent", _ANSWER_TIMEOUT, "clock of this machine", _skewed_clock),
    "versions off": Fault("client", _ANSWER_TIMEOUT, "versioning in gs://state", partial(_without_versions, "state")),
    "wrong audience": Fault("client", _ANSWER_TIMEOUT, "open gs://parent.*invalid_grant", _wrong_audience),
    "wrong bucket": Fault(
        "parent",
        _SILENCE_TIMEOUT,
        "event trigger.* serves another bucket",
        partial(_other_settings, "parent", {"bucket": "gs://state"}),
    ),
    "old package": Fault("parent", _ANSWER_TIMEOUT, "package of the .* function", _old_package),
    "lost private state": Fault("client", _ANSWER_TIMEOUT, "privacy ledger", _lost_state),
    "alerts off": Fault("client", _ANSWER_TIMEOUT, "alerts", partial(_other_settings, "client", {}, alerts=False)),
}


@click.command()
@click.option("--plant", type=click.Choice(list(FAULTS)), multiple=True, help="Inject only this fault. Repeatable.")
@click.option("--list", "only_list", is_flag=True, help="Print the names of the faults, and exit.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(plant: tuple[str, ...], only_list: bool, out: Path | None) -> None:
    """Inject each fault, and print the checks that fail."""
    if only_list:
        click.echo("\n".join(FAULTS))
        return
    start = time.monotonic()
    failures = {}
    detected = 0
    with TemporaryDirectory() as folder:
        deployment = Deployment(Path(folder))
        with deployment.running():
            alarms = _list_false_alarms(deployment)
            for name in dict.fromkeys(plant or FAULTS):  # each chosen fault once, or all faults if none was chosen
                fault = FAULTS[name]
                with fault.inject(deployment):
                    failures[name] = _run_doctor(deployment, fault.party, fault.wait)
                if any(re.search(fault.pattern, line) for line in failures[name]):
                    detected += 1
            alarms += _list_false_alarms(deployment)

    counts = {"planted": len(failures), "found": detected, "false_alarms": len(alarms)}
    publish({**counts, "faults": failures, "alarms": alarms, "seconds": round(time.monotonic() - start, 1)}, out)
    if detected < len(failures) or alarms:
        raise SystemExit(1)


def _list_false_alarms(deployment: Deployment) -> list[str]:
    return _run_doctor(deployment, "parent", _ANSWER_TIMEOUT) + _run_doctor(deployment, "client", _ANSWER_TIMEOUT)


def _run_doctor(deployment: Deployment, party: str, wait: int) -> list[str]:
    """Run `fedbucket doctor` on a party's deployment, and return the checks that fail."""
    settings = deployment.folder / f"{party}.toml"
    settings.write_text(tomlkit.dumps(deployment.settings[party].model_dump(mode="json", exclude_none=True)))
    invocation = CliRunner().invoke(fedbucket, ["doctor", str(settings), "--wait", str(wait), "--json"])
    if not invocation.stdout:  # the command itself has failed
        return [invocation.stderr or repr(invocation.exception)]
    # "sound" is whether a check passed (None if it was skipped), "came" is the observation, and "todo" is the remedy.
    failed_checks = [check for check in json.loads(invocation.stdout) if check["sound"] is False]
    return [f"{check['check']}: {check['came']} → {check['todo']}" for check in failed_checks]


if __name__ == "__main__":
    main()
