"""Diagnoses a deployment: probes its functions through their buckets, and checks what they answer."""

import os
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedbucket.protocol import keys
from fedbucket.protocol.errors import AccessDenied, NotFound, SettingsError, StoreError
from fedbucket.protocol.probing import Finding, ProbeAnswer, ProbeResponder, Trigger, answer_key
from fedbucket.protocol.settings import ClientSettings, ParentSettings, read_toml, validate
from fedbucket.protocol.stores import Store, exists, open_store
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.urls import scheme_of

Wakes = Sequence[tuple[Store, str]]

_LOOK = 0.5  # seconds between two looks for an answer
_CLOCK = 60.0  # seconds that two clocks may differ: tokens and signatures bear a few minutes

_NO_EVENT = "not checked: there is no inbox, or no federation has started"
_EITHER = "the event subscription or the queue is missing, or the function fails"
_FAILS = "the event subscription exists, so the function fails or serves another bucket"
_NOT_DEPLOYED = (
    "expected a deployment's settings, with `bucket` (a parent's) or `state` (a client's): "
    "`terraform output -raw settings > deployed.toml` writes them, then `fedbucket doctor deployed.toml`"
)
_SILENT = "fix the triggers first; functions from an older package, or for another bucket, never answer"

_GUIDE = {
    "gs": {
        "event": "`gcloud pubsub subscriptions list` should list one named …-objects; the log of …-on-object shows the "
        "error",
        "timer": "`gcloud scheduler jobs list` should list one named …-timer; the log of …-on-timer shows the error",
        "alerts": "`gcloud monitoring policies list`",
        "versions": "`gcloud storage buckets update BUCKET --versioning`",
    },
    "az": {
        "event": "`az eventgrid system-topic list` should list a topic, `az storage queue list` the queue objects; "
        "Application Insights shows the errors of on_object",
        "timer": "`az functionapp function list` should list one named on_timer; Application Insights shows the error",
        "alerts": "`az monitor scheduled-query list`",
        "versions": "`az storage account blob-service-properties update --enable-versioning`",
    },
}
"""By cloud and check, what shows or mends what buckets cannot tell."""


@dataclass
class Visit:
    """What is known of the functions that are looked at.

    Attributes:
        home: the party's own bucket, where its functions answer.
        wakes: buckets and prefixes in which a new object wakes the functions.
        package: the digest of the package that this fedbucket makes.
        wait: seconds within which functions must answer.
        probe: the name of this visit's probes.
        answers: what the functions said, by what woke them.
    """

    home: Store
    wakes: Wakes
    package: str
    wait: float
    probe: str = field(default_factory=lambda: secrets.token_hex(6))
    answers: dict[Trigger, ProbeAnswer] = field(default_factory=dict)

    def look(self, check: str) -> str:
        """Return what a person types to look closer."""
        scheme = scheme_of(self.home.url)
        return _GUIDE.get(scheme.name if scheme else "", {}).get(check, "check the functions and their logs")


def diagnose(path: Path | None, *, here: bool, wait: int, announce: Callable[[str], None]) -> list[Finding]:
    """Return the result of every check of the deployment whose settings, a parent's or a client's, are at `path`.

    Args:
        here: check this machine's own permissions and inputs, and not those of cloud functions.
        wait: seconds within which the functions must answer.
        announce: receives a progress message before the wait.

    Raises:
        SettingsError: these are not the settings of a deployment.
    """
    content = read_toml(path) if path else {}
    if path is None or not content.keys() & {"bucket", "state"}:  # a local run's settings have neither
        raise SettingsError(str(path or "SETTINGS"), [_NOT_DEPLOYED])
    own, list_wakes = (_open_parent if "bucket" in content else _open_client)(content, path)
    if here:
        return list(own.examine(secrets.token_hex(6)))
    _check_deployed(own.home)
    findings = list(examine(Visit(own.home, list_wakes(), own.package, wait), announce))
    if content.get("masking_keys", "").startswith("gs:"):  # its settings are visible to administrators, not functions
        from fedbucket.client.doctor_probe import check_final_deletion

        checked = {finding.check for finding in findings}
        findings += [
            each for each in check_final_deletion(open_store(content["masking_keys"])) if each.check not in checked
        ]
    return findings


def _open_parent(content: dict[str, Any], path: Path) -> tuple[ProbeResponder, Callable[[], Wakes]]:
    from fedbucket.aggregator.doctor_probe import make_responder
    from fedbucket.deployment.runtime.parent_side import deployed

    parent = deployed(validate(ParentSettings, content, str(path), path.read_text(encoding="utf-8")))

    def list_wakes() -> Wakes:
        wakes = [(parent.store, keys.models(name)) for name in parent.store.folders()][:1]
        if parent.store.url.startswith("gs:"):  # there every object wakes them; elsewhere only those of a federation
            return wakes or [(parent.store, "")]
        return wakes

    return make_responder(parent, time.time, {}), list_wakes


def _open_client(content: dict[str, Any], path: Path) -> tuple[ProbeResponder, Callable[[], Wakes]]:
    from fedbucket.client.doctor_probe import make_responder
    from fedbucket.deployment.runtime.client_side import deployed

    here_only = content | {"device": "cpu"}  # the functions' own is not here
    settings = validate(ClientSettings, here_only, str(path), path.read_text(encoding="utf-8"))
    folder = path.resolve().parent
    client = deployed(settings, folder, path.parent, str(path), is_function=False, environment=os.environ)
    names = [*(each.federation for each in settings.agreement), *(each.name for each in settings.consortium)]
    folders = [keys.tickets(name) for name in names[:1]]
    wakes = [(client.inbox, prefix) for prefix in folders if client.inbox is not None]
    return make_responder(client, time.time, {}, folder), lambda: wakes


def _check_deployed(home: Store) -> None:
    """Raise SettingsError unless the bucket is there, and this person may look into it."""
    try:
        next(iter(home.list(keys.PROBES)), None)
    except NotFound:
        raise SettingsError(
            home.url, ["there is no such bucket: deploy these settings with `terraform apply`"]
        ) from None
    except AccessDenied:
        raise SettingsError(
            home.url,
            ["access denied: check the bucket's name, and that you are logged in with an identity that may list it"],
        ) from None


# The checks


def examine(visit: Visit, announce: Callable[[str], None]) -> Iterator[Finding]:
    """Ask the functions, and yield what comes of each check."""
    visit.home.create(keys.probe("", visit.probe), b"")
    for store, prefix in visit.wakes:
        if prefix:
            store.create(keys.probe(prefix, visit.probe), b"")
    _wait(visit, announce)
    for check in CHECKS:
        yield from check(visit)


def _wait(visit: Visit, announce: Callable[[str], None]) -> None:
    """Wait for the functions' answers: no longer than the timer's period."""
    until = time.monotonic() + visit.wait
    wanted: set[Trigger] = {"event", "timer"} if visit.wakes else {"timer"}
    announce(f"waiting for {' and '.join(sorted(wanted))} triggers, for up to {visit.wait} s")
    while wanted - set(visit.answers) and time.monotonic() < until:
        for trigger in wanted - set(visit.answers):
            if exists(visit.home, key := answer_key(visit.probe, trigger)):
                visit.answers[trigger] = ProbeAnswer.from_bytes(visit.home.read(key), key)
                wanted -= {"event"} if visit.answers[trigger].by_schedule else set()
        time.sleep(_LOOK if wanted - set(visit.answers) else 0)


def _identity(visit: Visit) -> Iterator[Finding]:
    if isinstance(visit.home, CloudStore):
        yield Finding(check=f"your own identity in {visit.home.url}", sound=True, came=visit.home.caller())


def _clocks(visit: Visit) -> Iterator[Finding]:
    now = visit.home.stat(keys.probe("", visit.probe)).now
    off = {"this machine": time.time() - now}
    for trigger, answer in visit.answers.items():
        off[f"the {trigger} function"] = answer.time - visit.home.stat(answer_key(visit.probe, trigger)).created
    for whose, seconds in off.items():
        if abs(seconds) < _CLOCK:
            todo = ""
        else:
            todo = "synchronize the clock: `timedatectl set-ntp true`"
        yield Finding(check=f"clock of {whose}", sound=not todo, came=f"{seconds:+.0f} s from the bucket's", todo=todo)


def _versions(visit: Visit) -> Iterator[Finding]:
    if not isinstance(visit.home, CloudStore):
        return
    tried = f"versioning in {visit.home.url}"
    todo = visit.look("versions")
    try:
        found = visit.home.protection(keys.probe("", visit.probe))
    except AccessDenied as error:
        yield Finding(check=tried, sound=None, came=f"not checked: {error}", todo="ask the bucket's owner to check it")
        return
    came = {"versions": found.versions, "days of soft delete": found.soft_delete, "of retention": found.retention}
    said = ", ".join(f"{name}: {value}" for name, value in came.items() if value is not None)
    if found.versions is None:
        sound = None
    else:
        sound = found.versions or bool(found.retention)
    yield Finding(check=tried, sound=sound, came=said or "not reported", todo="" if sound else todo)


def _woken(visit: Visit) -> Iterator[Finding]:
    if not visit.wakes:
        yield Finding(check="event trigger", sound=None, came=_NO_EVENT)
    for trigger in ("event", "timer") if visit.wakes else ("timer",):
        tried = f"{trigger} trigger"
        if trigger in visit.answers:
            yield Finding(check=tried, sound=True, came="the function answered")
            continue
        if any(answer.by_schedule for answer in visit.answers.values()):
            yield Finding(
                check=tried, sound=None, came="in Google Cloud, jobs are started by their schedule, not by events"
            )
            continue
        missing = _missing(visit) if trigger == "event" else None
        why = f"no answer within {visit.wait} s"
        todo = visit.look(trigger)
        if missing:
            why = f"{why}: {missing}"
            todo = "run `terraform apply` to create the missing resources"
        elif trigger == "event":
            why = f"{why}: {_EITHER if missing is None else _FAILS}"
        yield Finding(check=tried, sound=False, came=why, todo=todo)


def _missing(visit: Visit) -> str | None:
    """Return what is missing between a new object and the functions; "" if nothing is, None where nobody tells."""
    store, prefix = visit.wakes[0]
    with suppress(StoreError):
        if isinstance(store, CloudStore):
            return store.find_missing_trigger(keys.probe(prefix, visit.probe))
        return None
    return None


def _packages(visit: Visit) -> Iterator[Finding]:
    for trigger, answer in visit.answers.items():
        same = answer.package == visit.package
        if same:
            todo = ""
        else:
            todo = (
                "run `fedbucket package`, then `terraform apply`; or use the fedbucket version that built the functions"
            )
        if same:
            came = answer.package
        else:
            came = f"{answer.package}, but the installed fedbucket builds {visit.package}"
        yield Finding(check=f"package of the {trigger} function", sound=same, came=came, todo=todo)


def _alerts(visit: Visit) -> Iterator[Finding]:
    told = {
        True: ("created by the deployment; email delivery is not checked", ""),
        False: (
            "off: nobody is notified of failures",
            "set `alerts = true` and `alert_emails` in the module's block of main.tf",
        ),
        None: ("not checked", visit.look("alerts")),
    }
    for answer in list(visit.answers.values())[:1]:
        came, todo = told[answer.alerts]
        yield Finding(check="alerts", sound=answer.alerts, came=came, todo=todo)


def _rights(visit: Visit) -> Iterator[Finding]:
    """Yield what the functions found out about themselves; all are one identity, so one of them tells."""
    if not visit.answers:
        yield Finding(check="IAM permissions of the functions", sound=None, came="not checked", todo=_SILENT)
    for answer in list(visit.answers.values())[:1]:
        yield from answer.findings


CHECKS: Sequence[Callable[[Visit], Iterator[Finding]]] = (
    _identity,
    _clocks,
    _versions,
    _woken,
    _packages,
    _alerts,
    _rights,
)
