"""Doctor probes: ask a deployed function, through buckets alone, for its identity, permissions and triggers.

`fedbucket doctor` creates one probe where a new object triggers the function, and one where the timer polls. The
triggered function tests its permissions on probe objects of its own, and writes down the results. The steps of a round
ignore probes.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Literal

from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import AccessDenied, AlreadyExists, FedbucketError, StoreUnavailable
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.create_only import OVERWRITES, REMEDY
from fedbucket.protocol.stores.permissions import Action, try_action

log = logging.getLogger(__name__)

Trigger = Literal["event", "timer"]
_HOUR = 3600.0
_LONGEST = 60.0  # seconds; the timer's function must also do its sweep in the same call, however many inboxes there are
_FIX_NETWORK = "check the network path to this bucket, and rerun: its permissions could not be tested"
_FIX_BUCKETS = (
    "check that the settings name the right bucket; across clouds, exchange cards again and run `terraform apply`"
)
APPLY = "run `terraform apply` to correct the IAM permissions; a change can take a few minutes to propagate"
_AGAIN = "rerun `fedbucket doctor`: each run checks the buckets in a different order"


class Finding(Document):
    """The result of one check.

    Attributes:
        check: what was checked.
        sound: whether it passed; None if it was not checked, which never counts as passed.
        came: what was observed.
        todo: the remedy or the command to run; "" if there is nothing to do.
    """

    check: str
    sound: bool | None
    came: str
    todo: str = ""


class Answer(Document):
    """A function's answer to a probe.

    Attributes:
        package: the digest of its source code; see `ProbeResponder.package`.
        time: its own clock, in seconds since 1970.
        alerts: whether its deployment has alerts; None if it does not know.
        findings: its permission checks, and other checks that only the function can make.
        by_schedule: whether only a schedule triggers it, and never an event.
    """

    package: str
    time: float
    alerts: bool | None
    findings: tuple[Finding, ...]
    by_schedule: bool = False


@dataclass(frozen=True)
class Permission:
    """An action that a party must be allowed, or must be denied, under a prefix of a bucket."""

    store: Store
    act: Action
    prefix: str
    granted: bool = True

    def check(self, name: str) -> Finding:
        """Test the permission on a probe with this name. A StoreError other than AccessDenied propagates."""
        tried = f"{'may' if self.granted else 'must not'} {self.act} {self.store.url}/{self.prefix}"
        if not self.granted and self.store.url.startswith("file:"):
            return Finding(check=tried, sound=None, came="not checked: a local folder has no per-prefix permissions")
        try:
            try_action(self.act, self.store, self.prefix, name)
        except AccessDenied as error:
            came, todo = (str(error), APPLY) if self.granted else ("refused", "")
            return Finding(check=tried, sound=not self.granted, came=came, todo=todo)
        return Finding(check=tried, sound=self.granted, came="allowed", todo="" if self.granted else APPLY)


@dataclass(frozen=True)
class ProbeResponder:
    """Answers the doctor's probes for one party's functions.

    Attributes:
        home: the party's own bucket, in which nobody else may create top-level objects.
        permissions: returns the permissions that the functions must and must not have elsewhere.
        checks: runs further checks.
        side: the folder of the party's source code.
        clock: the time, in seconds since 1970.
        alerts: as in `Answer`.
        polled_by: the trigger of the call that polls for probes: "timer", or "event" for a job that a ticket starts.
        by_schedule: as in `Answer`.
    """

    home: Store
    permissions: Callable[[], Iterable[Permission]]
    checks: Callable[[], Iterable[Finding]]
    side: Path
    clock: Callable[[], float]
    alerts: bool | None = None
    polled_by: Trigger = "timer"
    by_schedule: bool = False

    @property
    def package(self) -> str:
        """A digest of the party's source code and of the shared packages, which identifies the deployed version."""
        found = sha256()
        top = Path(__file__).parents[1]
        not_always_packed = (top / "learners/neural", top / "tables/sql")
        for folder in (top / "protocol", top / "tables", top / "learners", self.side):
            if not folder.is_dir():
                raise FileNotFoundError(f"{folder} is missing: install or deploy fedbucket again")
            for source in sorted(folder.rglob("*.py")):
                if any(source.is_relative_to(skipped) for skipped in not_always_packed):
                    continue
                found.update(source.relative_to(folder).as_posix().encode() + b"\0" + source.read_bytes())
        return found.hexdigest()[:12]

    def examine(self, name: str) -> Iterator[Finding]:
        """Yield the result of each permission test and check. Probe objects are created under `name`."""
        own = [Permission(self.home, "list", ""), Permission(self.home, "create in", "")]
        by_bucket = {self.home.url: [*own, Permission(self.home, "delete from", "", granted=False)]}
        with _errors_as_findings("the buckets in the settings") as found:
            for permission in self.permissions():
                by_bucket.setdefault(permission.store.url, []).append(permission)
        yield from found
        # The home bucket comes first. The order of the others varies, so that a rerun reaches buckets that were
        # skipped.
        order = sorted(by_bucket, key=lambda url: (url != self.home.url, sha256(f"{name} {url}".encode()).digest()))
        until = self.clock() + _LONGEST
        for tried, url in enumerate(order):
            if tried and self.clock() > until:
                left = (
                    f"not checked: {len(order) - tried} of {len(order)} buckets, because the time limit of "
                    f"{_LONGEST:.0f} s was reached"
                )
                yield Finding(check="permissions in other buckets", sound=None, came=left, todo=_AGAIN)
                break
            permissions = by_bucket[url]
            with _errors_as_findings(f"open {url}") as found:  # a bucket that cannot be opened is reported once
                if isinstance(store := permissions[0].store, CloudStore):
                    found.append(Finding(check=f"identity in {url}", sound=True, came=store.caller()))
                found.extend(permission.check(name) for permission in permissions)
                found.extend(_check_create_only(permissions, name))
            yield from found
        yield from self.checks()

    def answer(self, name: str, trigger: Trigger) -> None:
        """Answer a probe of the party's own operators, once. Nothing is raised, because it is not worth a retry.

        A parent can also write into an inbox, but not into the client's home bucket, where the operators put a copy of
        the probe. An answer that used up a function's time is not started again, because it would keep the next timer
        call from its sweep.
        """
        try:
            if exists(self.home, keys.probe("", name)):
                with suppress(AlreadyExists):
                    self.home.create(keys.probe("", f"{name}-{trigger}-begun"), b"")
                    found = tuple(self.examine(f"{name}-{trigger}-right"))
                    said = Answer(
                        package=self.package,
                        time=self.clock(),
                        alerts=self.alerts,
                        findings=found,
                        by_schedule=self.by_schedule,
                    )
                    self.home.create(answer_key(name, trigger), said.to_bytes())
        except FedbucketError as error:
            log.error("could not answer the probe of `fedbucket doctor`: %s", error)

    def answer_waiting(self) -> None:
        """Answer the unanswered probes of the last hour. Nobody waits for an older one."""
        try:
            found = [info.key for info in self.home.list(keys.PROBES) if info.is_younger_than(_HOUR)]
        except FedbucketError as error:
            log.error("could not answer the probe of `fedbucket doctor`: %s", error)
            return
        for name in filter(None, map(keys.asked, found)):
            if answer_key(name, self.polled_by) not in found:
                self.answer(name, self.polled_by)


def _check_create_only(permissions: Sequence[Permission], name: str) -> Iterator[Finding]:
    """Yield whether a cloud bucket refuses to overwrite, tried where the party may create objects."""
    permission = next((each for each in permissions if each.act == "create in" and each.granted), None)
    if permission is None or not isinstance(permission.store, CloudStore):
        return
    check = f"conditional writes in {permission.store.url}"
    try:
        is_refused = permission.store.refuses_overwrite(keys.probe(permission.prefix, f"{name}-create-only"))
    except AccessDenied:
        yield Finding(check=check, sound=None, came="not checked: the probe could not be created")
    else:
        came, todo = ("an overwrite was refused", "") if is_refused else (OVERWRITES, REMEDY)
        yield Finding(check=check, sound=is_refused, came=came, todo=todo)


def read_alerts_flag(environment: Mapping[str, str]) -> bool | None:
    """Return whether the deployment has alerts, from a variable that `infra/` sets; None if it is not set."""
    return {"true": True, "false": False}.get(environment.get("FEDBUCKET_ALERTS", ""))


def answer_key(name: str, trigger: Trigger) -> str:
    """Return the key of the answer to a probe, in the party's own bucket."""
    return keys.probe("", f"{name}-{trigger}")


@contextmanager
def _errors_as_findings(tried: str) -> Iterator[list[Finding]]:
    """Yield a list for findings. An error in this context is appended as a failed finding."""
    found: list[Finding] = []
    try:
        yield found
    except FedbucketError as error:
        found.append(describe_failure(tried, error, _FIX_BUCKETS))


def describe_failure(check: str, error: FedbucketError, remedy: str) -> Finding:
    """Return the finding of a check that raised. `remedy` applies unless the bucket could not be reached at all."""
    todo = _FIX_NETWORK if isinstance(error, StoreUnavailable) else remedy
    return Finding(check=check, sound=False, came=str(error), todo=todo)
