"""Doctor probes: ask a deployed function, through buckets alone, for its identity, permissions and triggers.

A *probe* is a small test object. `fedbucket doctor` creates one under a prefix whose new objects trigger the cloud
function, and another under a prefix that the function polls on a timer. The function then tests its permissions on
probes of its own, and writes a `ProbeAnswer` to its party's bucket. The code that runs rounds ignores probes.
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
from fedbucket.protocol.file_names import list_matching
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.create_only import OVERWRITES, REMEDY
from fedbucket.protocol.stores.permissions import Action, try_action

log = logging.getLogger(__name__)

Trigger = Literal["event", "timer"]
_HOUR = 3600.0
# Seconds for all permission tests. They must leave a timer-triggered function time to catch up on missed events.
_TIME_LIMIT = 60.0
_FIX_NETWORK = "check the network path to this bucket, and rerun: its permissions could not be tested"
_FIX_BUCKETS = (
    "check that the settings name the right bucket; across clouds, exchange cards again and run `terraform apply`"
)
APPLY = "run `terraform apply` to correct the IAM permissions; a change can take a few minutes to propagate"
_FIX_S3_KEY = "use this party's own access key, and attach its policy, which `fedbucket admit` writes for a consortium"
_RERUN = "rerun `fedbucket doctor`: each run checks the buckets in a different order"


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


class ProbeAnswer(Document):
    """A function's answer to a probe.

    Attributes:
        package: the digest of the function's source code; see `ProbeResponder.package`.
        time: the function's clock, in seconds since 1970.
        alerts: whether the deployment has alerts; None if that is unknown.
        findings: the results of the permission checks, and of other checks that only the function can make.
        by_schedule: whether only a schedule triggers the function, and never an event.
    """

    package: str
    time: float
    alerts: bool | None
    findings: tuple[Finding, ...]
    by_schedule: bool = False


@dataclass(frozen=True)
class Permission:
    """An action that a party must be allowed (`granted`), or must be denied, under a prefix of a bucket."""

    store: Store
    act: Action
    prefix: str
    granted: bool = True

    def check(self, name: str) -> Finding:
        """Test the permission on a probe with this name. A StoreError other than AccessDenied propagates."""
        expectation = "may" if self.granted else "must not"
        check = f"{expectation} {self.act} {self.store.url}/{self.prefix}"
        if not self.granted and self.store.url.startswith("file:"):
            return Finding(check=check, sound=None, came="not checked: a local folder has no per-prefix permissions")
        remedy = _FIX_S3_KEY if self.store.url.startswith("s3:") else APPLY
        try:
            try_action(self.act, self.store, self.prefix, name)
        except AccessDenied as error:
            if self.granted:
                return Finding(check=check, sound=False, came=str(error), todo=remedy)
            return Finding(check=check, sound=True, came="refused")
        if self.granted:
            return Finding(check=check, sound=True, came="allowed")
        return Finding(check=check, sound=False, came="allowed", todo=remedy)


@dataclass(frozen=True)
class ProbeResponder:
    """Answers the doctor's probes for one party's functions.

    Attributes:
        home: the party's own bucket, in which nobody else may create top-level objects.
        permissions: returns the permissions that the functions must and must not have elsewhere.
        checks: runs further checks.
        side: the folder of the party's source code.
        clock: the time, in seconds since 1970.
        alerts: whether the deployment has alerts; None if that is unknown.
        polled_by: the trigger of the call that polls for probes: "timer", or "event" for a job that a ticket starts.
            `answer_waiting` stores its answers under this trigger.
        by_schedule: whether only a schedule triggers the party, and never an event.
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
        digest = sha256()
        root = Path(__file__).parents[1]
        not_always_packed = (root / "networks/pytorch", root / "tables/sql")  # some function packages lack these
        shared = [root / name for name in ("protocol", "tables", "learners", "networks", "table_models")]
        for folder in (*shared, self.side):
            if not folder.is_dir():
                raise FileNotFoundError(f"{folder} is missing: install or deploy fedbucket again")
            for source in list_matching(folder, "**/*.py"):
                if any(source.is_relative_to(skipped) for skipped in not_always_packed):
                    continue
                relative_path = source.relative_to(folder).as_posix()
                digest.update(relative_path.encode() + b"\0" + source.read_bytes())
        return digest.hexdigest()[:12]

    def examine(self, name: str) -> Iterator[Finding]:
        """Yield the result of each permission test and check. Probe objects are created under `name`."""
        home_permissions = [
            Permission(self.home, "list", ""),  # "": the bucket's top level
            Permission(self.home, "create in", ""),
            Permission(self.home, "delete from", "", granted=False),
        ]
        by_bucket = {self.home.url: home_permissions}
        with _errors_as_findings("the buckets in the settings") as findings:
            for permission in self.permissions():
                by_bucket.setdefault(permission.store.url, []).append(permission)
        yield from findings

        # The order of the other buckets varies with the probe's name, so that a rerun reaches the buckets that the time
        # limit cut off.
        other_urls = by_bucket.keys() - {self.home.url}
        sort_keys = {url: sha256(f"{name} {url}".encode()).digest() for url in other_urls}
        shuffled_urls = sorted(other_urls, key=lambda url: sort_keys[url])
        urls = [self.home.url, *shuffled_urls]
        deadline = self.clock() + _TIME_LIMIT
        for num_checked, url in enumerate(urls):
            # The party's own bucket comes first, and is checked regardless of the time limit.
            if num_checked > 0 and self.clock() > deadline:
                message = (
                    f"not checked: {len(urls) - num_checked} of {len(urls)} buckets, because the time limit of "
                    f"{_TIME_LIMIT:.0f} s was reached"
                )
                yield Finding(check="permissions in other buckets", sound=None, came=message, todo=_RERUN)
                break
            yield from _check_bucket(by_bucket[url], name)
        yield from self.checks()

    def answer(self, name: str, trigger: Trigger) -> None:
        """Answer a probe at most once. Errors are logged instead of raised, because a probe is not worth a retry.

        Only probes from the party's own operators are answered. A parent could put a probe into a client's inbox, so
        the probe must also exist in the home bucket, where only the operators can put it.

        A marker records that the answer was started. If the checks use up the function's time, the marker prevents the
        next timer call from repeating them instead of doing its regular work.
        """
        try:
            if exists(self.home, keys.probe("", name)):  # "": at the bucket's top level
                with suppress(AlreadyExists):  # another call has created the marker
                    marker_key = keys.probe("", f"{name}-{trigger}-begun")
                    self.home.create(marker_key, b"")
                    self._write_answer(name, trigger)
        except FedbucketError as error:
            log.error("could not answer the probe of `fedbucket doctor`: %s", error)

    def _write_answer(self, name: str, trigger: Trigger) -> None:
        """Run all checks, and store their results in the home bucket."""
        permission_probe_name = f"{name}-{trigger}-right"  # "right" as in access right
        findings = tuple(self.examine(permission_probe_name))
        answer = ProbeAnswer(
            package=self.package,
            time=self.clock(),
            alerts=self.alerts,
            findings=findings,
            by_schedule=self.by_schedule,
        )
        self.home.create(answer_key(name, trigger), answer.to_bytes())

    def answer_waiting(self) -> None:
        """Answer the unanswered probes of the last hour. The doctor no longer waits for older probes."""
        try:
            recent_keys = [info.key for info in self.home.list(keys.PROBES) if info.is_younger_than(_HOUR)]
        except FedbucketError as error:
            log.error("could not answer the probe of `fedbucket doctor`: %s", error)
            return
        for key in recent_keys:
            name = keys.parse_probe_name(key)  # None for the function's own answers, markers and test objects
            if name and answer_key(name, self.polled_by) not in recent_keys:
                self.answer(name, self.polled_by)


def _check_bucket(permissions: Sequence[Permission], name: str) -> list[Finding]:
    """Test the permissions in one bucket. A bucket that cannot be opened is reported once."""
    store = permissions[0].store
    with _errors_as_findings(f"open {store.url}") as findings:
        if isinstance(store, CloudStore):
            findings.append(Finding(check=f"identity in {store.url}", sound=True, came=store.caller()))
        findings.extend(permission.check(name) for permission in permissions)
        findings.extend(_check_create_only(permissions, name))
    return findings


def _check_create_only(permissions: Sequence[Permission], name: str) -> Iterator[Finding]:
    """Test that a cloud bucket refuses to overwrite an object, under a prefix where the party may create objects."""
    create_permissions = [
        permission for permission in permissions if permission.act == "create in" and permission.granted
    ]
    if not create_permissions:
        return
    permission = create_permissions[0]
    if not isinstance(permission.store, CloudStore):
        return

    check = f"conditional writes in {permission.store.url}"
    try:
        is_refused = permission.store.refuses_overwrite(keys.probe(permission.prefix, f"{name}-create-only"))
    except AccessDenied:
        yield Finding(check=check, sound=None, came="not checked: the probe could not be created")
        return
    if is_refused:
        yield Finding(check=check, sound=True, came="an overwrite was refused")
    else:
        yield Finding(check=check, sound=False, came=OVERWRITES, todo=REMEDY)


def read_alerts_flag(environment: Mapping[str, str]) -> bool | None:
    """Return whether the deployment has alerts, from a variable that `infra/` sets; None if it is not set."""
    return {"true": True, "false": False}.get(environment.get("FEDBUCKET_ALERTS", ""))


def answer_key(name: str, trigger: Trigger) -> str:
    """Return the key of the answer to a probe, in the party's own bucket."""
    return keys.probe("", f"{name}-{trigger}")  # "": at the bucket's top level


@contextmanager
def _errors_as_findings(check: str) -> Iterator[list[Finding]]:
    """Yield a list for findings. An error in this context is appended as a failed finding."""
    findings: list[Finding] = []
    try:
        yield findings
    except FedbucketError as error:
        findings.append(describe_failure(check, error, _FIX_BUCKETS))


def describe_failure(check: str, error: FedbucketError, remedy: str) -> Finding:
    """Return the finding of a check that raised. `remedy` applies unless the bucket could not be reached at all."""
    todo = _FIX_NETWORK if isinstance(error, StoreUnavailable) else remedy
    return Finding(check=check, sound=False, came=str(error), todo=todo)
