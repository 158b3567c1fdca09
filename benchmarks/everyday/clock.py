"""Run a Python process on one thread, and add up the CPU time of all its descendants. Linux only."""

import ctypes
import os
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import NamedTuple

_PR_SET_CHILD_SUBREAPER = 36


class Usage(NamedTuple):
    """The CPU seconds of all processes, the peak memory of the largest, and what they printed."""

    seconds: float
    megabytes: float
    output: str


def measure(python: str, arguments: Sequence[str], folder: Path) -> Usage:
    """Run `python` in a folder, and wait for all children of this process; raises RuntimeError if it fails."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # a run's fork server and workers outlive it
    environment = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
    environment["XDG_STATE_HOME"] = str(folder / "state")
    seconds = megabytes = 0.0
    with TemporaryFile("w+") as log:
        command = [python, *arguments]
        process = subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
        with suppress(ChildProcessError):
            while True:
                process_id, status, usage = os.wait4(-1, 0)
                seconds += usage.ru_utime + usage.ru_stime
                megabytes = max(megabytes, usage.ru_maxrss / 1024)
                if process_id == process.pid:
                    process.returncode = os.waitstatus_to_exitcode(status)
        log.seek(0)
        output = log.read()
    if process.returncode:
        raise RuntimeError(f"{' '.join(arguments)} failed:\n{output}")
    return Usage(seconds, megabytes, output)
