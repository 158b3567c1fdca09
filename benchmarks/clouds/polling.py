"""The cost of polling, in time and in requests, for self-hosted parties: `python -m benchmarks.polling --json OUT`.

Times the default study of three members in a folder bucket, with the default polling intervals and with `--every 1`.
Also counts the storage requests of an idle day. The real commands run one at a time in one process. Each party has a
simulated clock, which advances by its computing time and its pauses, as if it had a machine to itself. The pauses take
no real time.
"""

import logging
import random
import re
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, chdir, contextmanager, redirect_stdout, suppress
from functools import partial
from io import StringIO
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from threading import Condition, Thread, current_thread
from typing import Any
from unittest.mock import patch

import click
from click.testing import CliRunner

from benchmarks.printing import publish
from fedbucket.deployment.self_hosted.parent_loop import run_parent
from fedbucket.protocol.stores.file import FileStore
from fedbucket.ui.cli import main as fedbucket

_MEMBERS = ("north", "south", "west")
_SECONDS_PER_DAY = 86400
_STORE_METHODS = ("read", "read_into", "stat", "list", "folders", "writer", "remove")


class _DayIsOver(BaseException):
    """Raised to stop a polling loop after one simulated day."""


class _Consortium:
    """Three members with synthetic tables, in folders below `root`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.parent_option = f"--parent {(root / 'bucket').as_uri()}"
        for party in ("parent", *_MEMBERS):
            _write_table(root / party / "rows.csv", party)
        self.run("parent", "new study --no-pairs --from rows.csv")
        self.run("parent", f"invite study/federation.toml --name net --yes {self.parent_option}")
        for member in _MEMBERS:
            self.run(member, f"join ../parent/net.invitation.json --id {member} --data rows.csv --budget 10")
        cards = " ".join(f"../{member}/{member}.card.json" for member in _MEMBERS)
        output = self.run("parent", f"admit {cards} {self.parent_option}")
        self.fingerprint = re.findall(r"fingerprint: (\S+)", output)[0]

    def run(self, party: str, line: str) -> str:
        with chdir(self.root / party):
            environment = {"XDG_STATE_HOME": str(self.root / party / "home")}
            result = CliRunner().invoke(fedbucket, shlex.split(line), env=environment, catch_exceptions=False)
        if result.exit_code:
            raise click.ClickException(f"{party}: {line}: {result.output}")
        return result.stdout

    @property
    def proposal(self) -> str:
        """The command that proposes the study."""
        return f"start {self.root}/parent/study/federation.toml --purpose Benchmark --yes {self.parent_option}"

    @property
    def loops(self) -> dict[str, str]:
        """The command that runs each party's polling loop."""
        members = {member: f"client run {self.root / member}/client.toml" for member in _MEMBERS}
        return {"parent": f"parent run {self.parent_option}"} | members


class _Machines:
    """Simulates one machine per party, each as a thread with its own simulated clock.

    Only the thread with the earliest clock runs. It hands over control when it sleeps.

    Attributes:
        ended: the simulated time at which the last program ended.
        statuses: the exit status of each program that has returned or raised `SystemExit`.
    """

    def __init__(self) -> None:
        self._clocks: dict[Thread, float] = {}
        self._turn = Condition()
        self._resumed = time.monotonic()  # the real time at which the running thread got its turn
        self.ended = 0.0
        self.statuses: list[object] = []

    def run(self, programs: list[tuple[float, Callable[[], object]]]) -> None:
        """Run each program from its starting time, until all have ended."""
        self._clocks = {
            Thread(target=self._run_program, args=(program,), daemon=True): start for start, program in programs
        }
        threads = list(self._clocks)
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def sleep(self, seconds: float) -> None:
        """Add the calling thread's computing time and this pause to its clock, and wait for its next turn."""
        if current_thread() in self._clocks:
            computing_seconds = time.monotonic() - self._resumed
            self._clocks[current_thread()] += computing_seconds + seconds
            self._await_turn()

    def _await_turn(self) -> None:
        self._turn.notify_all()
        self._turn.wait_for(self._is_earliest)
        self._resumed = time.monotonic()

    def _is_earliest(self) -> bool:
        earliest = min(self._clocks, key=lambda thread: self._clocks[thread])
        return earliest is current_thread()

    def _run_program(self, program: Callable[[], object]) -> None:
        with self._turn:  # held while the program runs; `_await_turn` releases it while waiting
            self._await_turn()
            try:
                self.statuses.append(program())
            except SystemExit as end:
                self.statuses.append(end.code)
            finally:
                clock = self._clocks.pop(current_thread()) + time.monotonic() - self._resumed
                self.ended = max(self.ended, clock)
                self._turn.notify_all()


def time_study(root: Path, options: str, idle: float, seed: int) -> float:
    """Return the simulated seconds from proposing a study until every party has exited.

    Args:
        options: further options of the polling commands.
        idle: the seconds until the study is proposed. Each party starts polling at a random earlier time.
    """
    consortium = _Consortium(root)
    machines = _Machines()
    generator = random.Random(seed)
    original_writer = FileStore.writer
    latest_start = min(idle, 60)

    def write_in_turn(store: FileStore, key: str, size: int) -> Any:
        machines.sleep(0)  # let parties with an earlier clock run first, so that they do not see this write too soon
        return original_writer(store, key, size)

    def run_command(line: str) -> object:
        return fedbucket.main(shlex.split(line), standalone_mode=False)

    def propose_and_approve() -> None:
        run_command(consortium.proposal)
        for member in _MEMBERS:
            run_command(f"approve {root / member}/client.toml --yes --fingerprint {consortium.fingerprint}")

    loops = []
    for line in consortium.loops.values():
        start_time = generator.uniform(0, latest_start)
        loops.append((start_time, partial(run_command, f"{line} --until study {options}")))
    with (
        _sleeping_with(machines.sleep),
        patch.object(FileStore, "writer", write_in_turn),
        patch("signal.signal"),  # only the main thread may install signal handlers
        redirect_stdout(StringIO()),
    ):
        machines.run([*loops, (idle, propose_and_approve)])
    num_programs = len(loops) + 1  # with `propose_and_approve`
    has_crashed = len(machines.statuses) != num_programs  # a program that crashes leaves no status
    if has_crashed or any(machines.statuses):
        raise click.ClickException(f"a party failed: exit statuses {machines.statuses}")
    return machines.ended - idle


def compare_polling(root: Path, idle: float, repeats: int) -> dict[str, float]:
    """Return the mean seconds of a study with `--every 1` and by default, and their ratio."""

    def mean_seconds(name: str, options: str) -> float:
        seconds = []
        for seed in range(repeats):
            folder = root / f"{idle}-{name}-{seed}"
            seconds.append(time_study(folder, options, idle, seed))
        return fmean(seconds)

    fixed = mean_seconds("fixed", options="--every 1")
    default = mean_seconds("default", options="")
    return {"--every 1": round(fixed, 1), "default": round(default, 1), "ratio": round(default / fixed, 2)}


@contextmanager
def _sleeping_with(sleep: Callable[[float], None]) -> Iterator[None]:
    """Replace `time.sleep`, also where `run_parent` has already bound it as a default argument."""
    with patch("time.sleep", sleep), patch.dict(run_parent.__kwdefaults__ or {}, sleep=sleep):
        yield


def count_idle_days(root: Path) -> dict[str, dict[str, int]]:
    """Count each role's requests in its first day of polling, without a study and with a study that awaits approval."""
    consortium = _Consortium(root)
    counts: dict[str, dict[str, int]] = {}
    for case in ("no study", "a waiting study"):
        counts[case] = {}
        for role, party in (("parent", "parent"), ("member", _MEMBERS[0])):
            with _simulated_day() as requests, suppress(_DayIsOver):
                consortium.run(party, consortium.loops[party])
            counts[case][role] = len(requests)
        consortium.run("parent", consortium.proposal)  # the waiting study of the second case
    return counts


@contextmanager
def _simulated_day() -> Iterator[list[str]]:
    """Yield a list that collects all store calls. Sleeps return at once, and raise `_DayIsOver` after a day in all."""
    requests: list[str] = []
    slept = 0.0

    def sleep(seconds: float) -> None:
        nonlocal slept
        slept += seconds
        if slept >= _SECONDS_PER_DAY:
            raise _DayIsOver

    def counted(name: str) -> Callable[..., Any]:
        method = getattr(FileStore, name)

        def call(*arguments: Any, **options: Any) -> Any:
            requests.append(name)
            return method(*arguments, **options)

        return call

    with ExitStack() as stack:
        stack.enter_context(_sleeping_with(sleep))
        for name in _STORE_METHODS:
            stack.enter_context(patch.object(FileStore, name, counted(name)))
        yield requests


def _write_table(path: Path, seed: str) -> None:
    generator = random.Random(seed)
    lines = ["age,marker,ill"]
    for _ in range(2000):
        age = generator.gauss(60, 10)
        marker = generator.gauss(5, 1)
        score = (age - 60) / 10 + marker - 5
        ill = "yes" if score > generator.gauss(0, 1) else "no"
        lines.append(f"{age:.1f},{marker:.2f},{ill}")
    path.parent.mkdir(parents=True)
    path.write_text("\n".join(lines) + "\n")


@click.command(help=__doc__)
@click.option("--only", type=click.Choice(["study", "idle"]), help="Run only one of the two measurements.")
@click.option("--repeats", type=click.IntRange(1), default=3, show_default=True, help="Studies per figure.")
@click.option("--json", "out", type=click.Path(dir_okay=False, path_type=Path), help="Also write the result here.")
def main(only: str | None, repeats: int, out: Path | None) -> None:
    logging.getLogger().addHandler(logging.NullHandler())
    result: dict[str, Any] = {}
    with TemporaryDirectory() as folder:
        root = Path(folder)
        if only != "idle":
            result["study_seconds"] = {
                "parties just started": compare_polling(root, idle=5, repeats=repeats),
                "parties idle for 10 min": compare_polling(root, idle=600, repeats=repeats),
            }
        if only != "study":
            result["idle_day_requests"] = count_idle_days(root / "idle")
    publish(result, out)


if __name__ == "__main__":
    main()
