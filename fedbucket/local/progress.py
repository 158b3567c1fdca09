"""The progress of a run: one live line on a terminal, and a few lines anywhere else."""

import logging
import os
import sys
import time
from collections.abc import Collection, Sequence
from typing import TextIO

from fedbucket.protocol.records import Metrics

_REFRESH = 0.1  # seconds between two drawings of the line
_CLEAR = "\r\x1b[K"  # return to the start of the line, and erase it
_UNKNOWN = 1000  # columns of a terminal that reports no size
_METRICS = 2  # that the line shows if accuracy is not measured
_DOTS = 20  # the most clients that get a dot each
_LOGGED_ROUNDS = 5  # that get a line off a terminal


def log_beside_the_line() -> None:
    """Make this process's warnings erase the live line, instead of following it."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter(f"{_CLEAR if sys.stderr.isatty() else ''}%(message)s"))
    handler.setLevel(logging.WARNING)
    logging.getLogger().addHandler(handler)


class Progress:
    """Reports how far a run has come.

    Args:
        out: the stream; None reports nothing.
        rounds: the planned number of rounds.
    """

    def __init__(self, out: TextIO | None, rounds: int) -> None:
        self._out = out
        self._live = out is not None and out.isatty()
        self._rounds = rounds
        self._first: tuple[int, float] | None = None
        self._metrics: Metrics = {}
        self._drawn = 0.0
        self._logged_stages: set[str] = set()
        self._logged_part = 0

    def answered(self, round_: int, clients: Collection[str], asked: Sequence[str]) -> None:
        """Show which of the asked clients have answered, in the order of `asked`."""
        now = time.monotonic()
        self._first = self._first or (round_, now)
        if self._live and now - self._drawn > _REFRESH:
            self._drawn = now
            dots = "".join("●" if client in clients else "○" for client in asked)
            shown = f"{dots} " if len(dots) <= _DOTS else ""
            head = f"round {round_ + 1}/{self._rounds}  "
            answered = f"{len(clients)}/{len(asked)} answered"
            tail = self._describe_state(round_, now)
            self._draw(f"{head}{shown}{answered}{tail}", f"{head}{answered}{tail}", f"{head}{answered}")

    def evaluated(self, round_: int, metrics: Metrics) -> None:
        """Record a closed round with its model's metrics. Off a terminal, each fifth of the run gets a line."""
        self._metrics = metrics or self._metrics
        part = _LOGGED_ROUNDS * (round_ + 1) // max(self._rounds, 1)
        if not self._live and part > self._logged_part:
            self._logged_part = part
            self._write(f"round {round_ + 1}/{self._rounds}{self._describe_state(round_ + 1, time.monotonic())}\n")

    def voided(self, round_: int) -> None:
        """Warn of a round that averaged nothing."""
        self.note(f"warning: round {round_ + 1}/{self._rounds} is void: no update was averaged")

    def step(self, stage: str, done: int, total: int) -> None:
        """Show the progress of a stage after the rounds. Off a terminal, only its start gets a line."""
        if self._live:
            self._draw(f"{stage}: {done}/{total}")
        elif stage not in self._logged_stages:
            self._logged_stages.add(stage)
            self._write(f"{stage}: {done}/{total}\n")

    def note(self, text: str) -> None:
        """Print a line that stays."""
        self._write(f"{_CLEAR if self._live else ''}{text}\n")

    def end(self) -> None:
        """Clear the live line."""
        if self._live:
            self._write(_CLEAR)

    def _draw(self, *lines: str) -> None:
        """Draw the first line that fits, or else the start of the last. A wrapped line could not be erased."""
        columns = self._columns()
        self._write(f"{_CLEAR}{next((line for line in lines if len(line) <= columns), lines[-1][:columns])}")

    def _columns(self) -> int:
        if self._out is not None:
            size = os.get_terminal_size(self._out.fileno()).columns
        else:
            size = 0
        return size - 1 if size else _UNKNOWN  # a letter in the last column makes some terminals wrap

    def _describe_state(self, done: int, now: float) -> str:
        if "accuracy" in self._metrics:
            shown = {"accuracy": self._metrics["accuracy"]}
        else:
            shown = self._metrics
        metrics = "".join(f"  {name} {value:.3f}" for name, value in [*shown.items()][:_METRICS])
        if self._first is None or done <= self._first[0]:
            return metrics
        left = (now - self._first[1]) / (done - self._first[0]) * (self._rounds - done)
        return f"{metrics}  {int(left) // 60}:{int(left) % 60:02d} left"

    def _write(self, text: str) -> None:
        if self._out is not None:
            self._out.write(text)
            self._out.flush()
