"""Pass a running client's health report to its site's web console, and the console's retry requests to the client.

Reports and requests are files in the user's state directory on this machine. They never pass through a bucket, because
an error message can quote the site's data.
"""

import logging
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Self

from fedbucket.client.private_state import make_private
from fedbucket.deployment.self_hosted.polling import SHORTEST_PAUSE
from fedbucket.files import replacing
from fedbucket.protocol import system
from fedbucket.protocol.documents import Document, sha256
from fedbucket.protocol.errors import InvalidDocument
from fedbucket.protocol.settings import ClientSettings

log = logging.getLogger(__name__)

_NAME_DIGITS = 16  # hexadecimal digits of the digest that names a client's folder
_MAX_CHILDREN = 1000  # if a folder has more entries than this, they are not watched for changes
_MAX_MESSAGE = 1000  # characters of a script's error
_Stamps = list[tuple[int, int, int] | None]  # each watched path's inode, size and change time; None if it is missing


class Problem(Document):
    """Why a client cannot do its part.

    Attributes:
        subject: the federation, the consortium or the file that the problem concerns.
        retry_at: when the client will try again, in seconds since 1970; None if it waits for a person to act.
    """

    subject: str
    message: str
    retry_at: float | None


class Health(Document):
    """A client's last report. Times are seconds since 1970.

    Attributes:
        polled_at: when the last poll ended; None before the first poll.
        next_poll_at: when the next poll starts; None during a poll, and after the client has exited.
    """

    polled_at: float | None = None
    next_poll_at: float | None = None
    problems: tuple[Problem, ...] = ()


@dataclass(frozen=True)
class HealthFolder:
    """One client's folder, with its health report, any retry request, and a lock that shows that it is running."""

    path: Path

    @classmethod
    def of_client(cls, client_file: Path, environment: Mapping[str, str]) -> Self:
        """Return the folder in the user's XDG state directory."""
        state_home = Path(environment.get("XDG_STATE_HOME") or Path.home() / ".local/state")
        name = sha256(bytes(client_file.resolve()))[:_NAME_DIGITS]
        return cls(state_home / "fedbucket/clients" / name)

    def read(self) -> Health | None:
        """Return the last report; None if it is unreadable, or if this user has not run the client on this machine."""
        try:
            return Health.from_bytes((self.path / "health.json").read_bytes(), str(self.path))
        except OSError, InvalidDocument:
            return None

    def write(self, health: Health) -> None:
        """Store a report. A failure is only logged, because no study depends on it."""
        try:
            with replacing(self.path / "health.json", is_private=True) as draft:
                draft.write_bytes(health.to_bytes())
        except OSError as error:
            log.debug("the console cannot show this site's health: %s", error)

    def write_script_error(self, study: str, message: str) -> None:
        """Store a script's error in a file of its own, since `client run` and other studies' scripts may run too."""
        printable = message.encode(errors="backslashreplace").decode()
        problem = Problem(subject=study, message=printable[:_MAX_MESSAGE], retry_at=None)
        with suppress(OSError):  # without a writable home
            make_private(self.path)
            with replacing(self._script_file(study), is_private=True) as draft:
                draft.write_bytes(problem.to_bytes())

    def clear_script_error(self, study: str) -> None:
        """Remove the error of a study's script, if there is one."""
        with suppress(OSError):
            self._script_file(study).unlink()

    def read_script_error(self, study: str) -> Problem | None:
        """Return the error that ended a study's script; None if there is none, or if it is unreadable."""
        try:
            return Problem.from_bytes(self._script_file(study).read_bytes(), str(self.path))
        except OSError, InvalidDocument:
            return None

    def _script_file(self, study: str) -> Path:
        return self.path / f"script.{study}.json"

    @contextmanager
    def mark_running(self) -> Iterator[None]:
        """Hold the lock that `is_running` checks. The operating system releases it even if the process is killed."""
        with ExitStack() as stack:
            with suppress(OSError):  # without a writable home
                make_private(self.path)
                lock = stack.enter_context((self.path / "running").open("a"))
                system.lock(lock, is_shared=True)
            yield

    def is_running(self) -> bool:
        """Return whether a process holds the lock."""
        try:
            with (self.path / "running").open() as lock:
                system.lock(lock, waits=False)
        except BlockingIOError:  # another process holds the lock
            return True
        except OSError:
            return False
        return False  # the exclusive lock was granted, so no client holds one

    def request_retry(self) -> None:
        """Ask the running client to try again now."""
        (self.path / "retry").touch()

    def is_retry_requested(self) -> bool:
        """Return whether a retry request is pending."""
        return os.path.exists(self.path / "retry")  # noqa: PTH110 - unlike pathlib, it accepts an unreadable folder

    def clear_request(self) -> None:
        """Remove the request, if there is one."""
        with suppress(OSError):
            (self.path / "retry").unlink()


class Pauses:
    """The pauses between a client's polls. Each reports the client's health, and ends early if a retry may help.

    Args:
        files: the client's tables and tasks. A change to one of them may have fixed a problem, and triggers a retry.
    """

    def __init__(self, folder: HealthFolder, files: Sequence[Path]) -> None:
        self._folder = folder
        self._files = files
        self._latest_stamps = self._read_stamps()
        self._stamps_at_last_attempt = self._latest_stamps
        folder.clear_request()
        folder.write(Health())

    def report(self, problems: Sequence[Problem], pause: float | None = None) -> Health:
        """Record the end of a poll. `pause` is the seconds until the next poll, or None if the client exits."""
        now = time.time()
        next_poll_at = None if pause is None else now + pause
        health = Health(polled_at=now, next_poll_at=next_poll_at, problems=tuple(problems))
        self._folder.write(health)
        return health

    def wait(self, problems: Sequence[Problem], seconds: float) -> bool:
        """Pause, and return whether to retry what has failed: on request, or because one of the files has changed."""
        health = self.report(problems, seconds)
        if problems:
            should_retry = self._await_fix(seconds)
        else:
            time.sleep(seconds)
            should_retry = False
        if should_retry or not problems:
            # The next poll sees the files as they are now, so only a later change should trigger another retry.
            self._stamps_at_last_attempt = self._read_stamps()
            self._folder.clear_request()
        self._folder.write(health.model_copy(update={"next_poll_at": None}))
        return should_retry

    def _await_fix(self, seconds: float) -> bool:
        """Wait up to `seconds`, and return True as soon as a retry is requested or a watched file has changed."""
        while seconds > 0:
            time.sleep(min(seconds, SHORTEST_PAUSE))
            seconds -= SHORTEST_PAUSE
            previous_stamps = self._latest_stamps
            self._latest_stamps = self._read_stamps()
            has_settled = previous_stamps == self._latest_stamps  # do not read a table that is still being copied
            has_changed = self._latest_stamps != self._stamps_at_last_attempt
            may_be_fixed = has_changed and has_settled
            if self._folder.is_retry_requested() or may_be_fixed:
                return True
        return False

    def _read_stamps(self) -> _Stamps:
        paths = []
        for file in self._files:
            paths += [file, *_list_children(file)]
        return [_read_stamp(path) for path in paths]


def list_watched_files(client: ClientSettings, folder: Path) -> list[Path]:
    """Return the paths of a client's local tables and tasks. `folder` is the folder of its client.toml."""
    names = [table.data for table in client.list_tables().values()]
    names += [agreement.task for agreement in client.agreement]
    names.append("tasks")  # the folder with the tasks of a consortium's studies
    return [folder / name for name in names if "://" not in name]


def _list_children(path: Path) -> list[Path]:
    """Return a folder's entries, or none if there are too many to check every second, as in a folder of images."""
    try:
        children = list(islice(path.iterdir(), _MAX_CHILDREN + 1))
    except OSError, ValueError:
        return []
    if len(children) <= _MAX_CHILDREN:
        return sorted(children)
    return []


def _read_stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        status = path.stat()
    except OSError, ValueError:
        return None
    changed = status.st_mtime_ns if system.WINDOWS else status.st_ctime_ns  # its ctime is the time of creation
    return status.st_ino, status.st_size, changed
