"""Whether `fedbucket doctor` finds what is wrong: `python -m benchmarks.doctor --json OUT`.

One fault after the other is planted in a deployment on emulated clouds (`benchmarks.deployment`), the command is run as
a person runs it, and the fault is mended. A fault counts as found if the command calls wrong what the fault is about.
What it calls wrong in the sound deployment, before the first fault and after the last, is a false alarm.
"""

import json
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import tomli_w
from click.testing import CliRunner

from benchmarks.clouds.deployment import DELETES, READS_ALL, TICKETS, UPDATES, Deployment
from benchmarks.printing import publish
from emulation.rights import Grant
from fedbucket.protocol.stores import gcs, open_store
from fedbucket.ui.cli import main as fedbucket

_PATIENCE = 60  # seconds for functions that answer: they may have to start, on a busy machine
_SILENCE = 6  # seconds for those that will not

Fault = Callable[[Deployment], AbstractContextManager[None]]


@contextmanager
def _other(grants: list[Grant], deployment: Deployment) -> Iterator[None]:
    """Take away those of the grants that there are, and add the others."""
    deployment.grants.symmetric_difference_update(grants)
    yield
    deployment.grants.symmetric_difference_update(grants)


@contextmanager
def _silent(bucket: str, deployment: Deployment) -> Iterator[None]:
    deployment.silent.add(bucket)
    yield
    deployment.silent.discard(bucket)


@contextmanager
def _unheard(bucket: str, deployment: Deployment) -> Iterator[None]:
    deployment.find_missing_trigger.add(bucket)
    yield
    deployment.find_missing_trigger.discard(bucket)


@contextmanager
def _without_timer(party: str, deployment: Deployment) -> Iterator[None]:
    deployment.stopped.add(party)
    yield
    deployment.stopped.discard(party)


@contextmanager
def _clock(deployment: Deployment) -> Iterator[None]:
    deployment.ahead = 600.0
    yield
    deployment.ahead = 0.0


@contextmanager
def _without_versions(name: str, deployment: Deployment) -> Iterator[None]:
    bucket = gcs.connect().bucket(name)
    for enabled in (False, True):
        bucket.versioning_enabled = enabled
        bucket.patch()
        if not enabled:
            yield


@contextmanager
def _audience(deployment: Deployment) -> Iterator[None]:
    right = deployment.sts.audience
    deployment.sts.audience = "api://another"
    deployment.restart("client")  # which forgets its token
    yield
    deployment.sts.audience = right
    deployment.restart("client")


@contextmanager
def _other_settings(party: str, changes: Mapping[str, Any], alerts: bool, deployment: Deployment) -> Iterator[None]:
    deployment.restart(party, changes, alerts)
    yield
    deployment.restart(party)


@contextmanager
def _old_package(deployment: Deployment) -> Iterator[None]:
    source = deployment.folder / "parent/fedbucket/protocol/keys/__init__.py"
    new = source.read_bytes()
    source.write_bytes(new + b"# as it was last year\n")
    deployment.restart("parent")
    yield
    source.write_bytes(new)
    deployment.restart("parent")


@contextmanager
def _lost_state(deployment: Deployment) -> Iterator[None]:
    bucket = gcs.connect().bucket("state")
    kept = {blob.name: blob.download_as_bytes() for blob in bucket.list_blobs(prefix="ledger/")}
    for name in kept:
        bucket.blob(name).delete()
    deployment.restart("client")  # which forgets what it has read
    yield
    for name, data in kept.items():
        open_store("gs://state").create(name, data)


FAULTS: Mapping[str, tuple[str, int, str, Fault]] = {
    "a client cannot upload": ("client", _PATIENCE, "may create in .*/updates/", partial(_other, [UPDATES])),
    "the parent cannot write tickets": ("parent", _PATIENCE, "may create in .*/inbox/", partial(_other, [TICKETS])),
    "a client may delete updates": (
        "client",
        _PATIENCE,
        "must not delete from .*/updates/",
        partial(_other, [DELETES]),
    ),
    "a client reads others' updates": ("client", _PATIENCE, "must not list .*/updates/", partial(_other, READS_ALL)),
    "no event at the parent": ("parent", _SILENCE, "event trigger.* no notification", partial(_silent, "parent")),
    "queue missing at the client": (
        "client",
        _SILENCE,
        "event trigger.* no subscription",
        partial(_unheard, "inbox"),
    ),
    "no timer": ("parent", _SILENCE, "timer trigger", partial(_without_timer, "parent")),
    "clock 10 min off": ("parent", _PATIENCE, "clock of this machine", _clock),
    "versions off": ("client", _PATIENCE, "versioning in gs://state", partial(_without_versions, "state")),
    "wrong audience": ("client", _PATIENCE, "open gs://parent.*invalid_grant", _audience),
    "wrong bucket": (
        "parent",
        _SILENCE,
        "event trigger.* serves another bucket",
        partial(_other_settings, "parent", {"bucket": "gs://state"}, True),
    ),
    "old package": ("parent", _PATIENCE, "package of the .* function", _old_package),
    "lost private state": ("client", _PATIENCE, "privacy ledger", _lost_state),
    "alerts off": ("client", _PATIENCE, "alerts", partial(_other_settings, "client", {}, False)),
}
"""By name: whom it befalls, the seconds to wait for answers, what the doctor must call wrong, and how it is planted."""


@click.command()
@click.option("--plant", type=click.Choice(list(FAULTS)), multiple=True, help="Only this fault; may be repeated.")
@click.option("--list", "only_list", is_flag=True, help="Print the names of the faults, and end.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(plant: tuple[str, ...], only_list: bool, out: Path | None) -> None:
    """Plant faults, and let the doctor find them."""
    if only_list:
        click.echo("\n".join(FAULTS))
        return
    began = time.monotonic()
    with TemporaryDirectory() as folder:
        deployment = Deployment(Path(folder))
        with deployment.running():
            alarms = _sound(deployment)
            said = {name: _planted(deployment, name) for name in plant or FAULTS}
            alarms += _sound(deployment)
    found = [name for name, told in said.items() if any(re.search(FAULTS[name][2], line) for line in told)]
    result = {"planted": len(said), "found": len(found), "false_alarms": len(alarms), "faults": said}
    publish({**result, "alarms": alarms, "seconds": round(time.monotonic() - began, 1)}, out)
    raise SystemExit(len(found) < len(said) or bool(alarms))


def _sound(deployment: Deployment) -> list[str]:
    return [line for party in deployment.settings for line in _doctor(deployment, party, _PATIENCE)]


def _planted(deployment: Deployment, name: str) -> list[str]:
    party, wait, _, fault = FAULTS[name]
    with fault(deployment):
        return _doctor(deployment, party, wait)


def _doctor(deployment: Deployment, party: str, wait: int) -> list[str]:
    """Run the command on what a party has deployed; return what it calls wrong."""
    settings = deployment.folder / f"{party}.toml"
    settings.write_text(tomli_w.dumps(deployment.settings[party].model_dump(mode="json", exclude_none=True)))
    done = CliRunner().invoke(fedbucket, ["doctor", str(settings), "--wait", str(wait), "--json"])
    if not done.stdout:
        return [done.stderr or repr(done.exception)]
    return [
        f"{each['check']}: {each['came']} → {each['todo']}"
        for each in json.loads(done.stdout)
        if each["sound"] is False
    ]


if __name__ == "__main__":
    main()
