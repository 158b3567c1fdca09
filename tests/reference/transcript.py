"""Run commands in this process, and save their output and exit status."""

import json
import os
import runpy
import shlex
import sys
from contextlib import contextmanager

_STDOUT = 1
_STDERR = 2


def call_command(words):
    """Do what `python -m fedbucket` does, and return the exit status."""
    sys.argv = ["fedbucket", *words]
    try:
        runpy.run_module("fedbucket", run_name="__main__", alter_sys=True)
    except SystemExit as error:
        return error.code or 0
    return 0


@contextmanager
def _redirect(descriptor, path):
    original = os.dup(descriptor)
    with path.open("wb") as file:
        os.dup2(file.fileno(), descriptor)
    try:
        yield
    finally:
        os.dup2(original, descriptor)
        os.close(original)


class Transcript:
    """The numbered outputs of one scenario. A file's suffix decides how it is compared."""

    def __init__(self, folder):
        self._folder = folder
        self._steps = 0

    def run(self, line, *, may_fail=False):
        """Run a command, and return its standard output."""
        words = shlex.split(line)
        self._steps += 1
        stem = self._folder / f"{self._steps:03}-{words[0]}"
        output = stem.with_suffix(".json" if "--json" in words else ".txt")
        errors = stem.with_suffix(".log")
        with _redirect(_STDOUT, output), _redirect(_STDERR, errors):
            status = call_command(words)
        stem.with_suffix(".status").write_text(f"fedbucket {line}\nexit status {status}\n")
        if status and not may_fail:
            raise RuntimeError(f"`fedbucket {line}` exited with {status}:\n{output.read_text()}{errors.read_text()}")
        return output.read_text()

    def run_with_json(self, line, *, may_fail=False):
        """Run a command without and with `--json`."""
        self.run(line, may_fail=may_fail)
        self.run(f"{line} --json", may_fail=may_fail)

    def save(self, name, value):
        (self._folder / f"{name}.json").write_text(json.dumps(value, indent=1))

    @contextmanager
    def capture(self, name):
        """Save what calls of the Python API print."""
        with _redirect(_STDOUT, self._folder / f"{name}.txt"), _redirect(_STDERR, self._folder / f"{name}.log"):
            yield
