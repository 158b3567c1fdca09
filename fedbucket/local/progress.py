"""The progress of a run: one live line on a terminal, and a few lines anywhere else."""

import logging
import os
import sys
import time
from collections.abc import Collection, Sequence
from typing import TextIO

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics

_REDRAW_SECONDS = 0.1
_CLEAR = "\r\x1b[K"  # return to the start of the line, and erase it
_DEFAULT_COLUMNS = 1000  # for a terminal that reports no size
_MAX_METRICS = 2  # the line shows at most this many metrics if accuracy is not measured
_MAX_DOTS = 20  # the line shows one dot per client, unless there are more clients than this
_LOGGED_PARTS = 5  # without a terminal, the run is divided into this many equal parts, and each ends with a line


def log_above_progress_line() -> None:
    """Log this process's warnings so that each one erases the live progress line, instead of being appended to it."""
    handler = logging.StreamHandler()
    prefix = _CLEAR if sys.stderr.isatty() else ""
    handler.setFormatter(logging.Formatter(f"{prefix}%(message)s"))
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
        self._is_terminal = out is not None and out.isatty()
        self._rounds = rounds
        self._first_answer: tuple[int, float] | None = None  # (round, time), to estimate the time left
        self._metrics: Metrics = {}
        self._drawn_at = 0.0
        self._logged_stages: set[str] = set()
        self._parts_done_at_last_line = 0

    def answered(self, round_: int, clients: Collection[str], asked: Sequence[str]) -> None:
        """Show which of the asked clients have answered, in the order of `asked`."""
        now = time.monotonic()
        if self._first_answer is None:
            self._first_answer = (round_, now)
        if not self._is_terminal or now - self._drawn_at <= _REDRAW_SECONDS:
            return
        self._drawn_at = now
        dots = ""
        if len(asked) <= _MAX_DOTS:
            symbols = ["●" if client in clients else "○" for client in asked]
            dots = "".join(symbols) + " "
        head = f"round {round_ + 1}/{self._rounds}  "
        answered = f"{len(clients)}/{len(asked)} answered"
        tail = self._describe_metrics_and_time(rounds_done=round_, now=now)  # rounds are numbered from 0
        full_line = f"{head}{dots}{answered}{tail}"
        shorter_line = f"{head}{answered}{tail}"
        shortest_line = f"{head}{answered}"
        self._draw(full_line, shorter_line, shortest_line)

    def evaluated(self, round_: int, metrics: Metrics) -> None:
        """Record a closed round's metrics. Without a terminal, print a line after each fifth of the rounds."""
        if metrics:  # otherwise, keep showing the previous ones
            self._metrics = metrics
        rounds_done = round_ + 1
        parts_done = _LOGGED_PARTS * rounds_done // max(self._rounds, 1)
        if not self._is_terminal and parts_done > self._parts_done_at_last_line:
            self._parts_done_at_last_line = parts_done
            tail = self._describe_metrics_and_time(rounds_done, time.monotonic())
            self._write(f"round {rounds_done}/{self._rounds}{tail}\n")

    def voided(self, round_: int) -> None:
        """Warn of a round that averaged nothing."""
        notice = Notice("void-round", f"round {round_ + 1}/{self._rounds} is void: no update was averaged")
        self.note(notice.line)

    def step(self, stage: str, done: int, total: int) -> None:
        """Show the progress of a stage after the rounds. Without a terminal, print only the stage's first step."""
        if self._is_terminal:
            self._draw(f"{stage}: {done}/{total}")
        elif stage not in self._logged_stages:
            self._logged_stages.add(stage)
            self._write(f"{stage}: {done}/{total}\n")

    def note(self, text: str) -> None:
        """Print a permanent line, in place of the live line."""
        prefix = _CLEAR if self._is_terminal else ""
        self._write(f"{prefix}{text}\n")

    def end(self) -> None:
        """Clear the live line."""
        if self._is_terminal:
            self._write(_CLEAR)

    def _draw(self, *lines: str) -> None:
        """Draw the first of `lines` that fits, or else truncate the last, because a wrapped line cannot be erased."""
        columns = self._count_usable_columns()
        fitting = [line for line in lines if len(line) <= columns]
        text = fitting[0] if fitting else lines[-1][:columns]
        self._write(_CLEAR + text)

    def _count_usable_columns(self) -> int:
        if self._out is None:
            return _DEFAULT_COLUMNS
        columns = os.get_terminal_size(self._out.fileno()).columns
        if not columns:
            return _DEFAULT_COLUMNS
        return columns - 1  # a letter in the last column makes some terminals wrap

    def _describe_metrics_and_time(self, rounds_done: int, now: float) -> str:
        """Return the latest metrics and the estimated time left, after `rounds_done` rounds."""
        names = list(self._metrics)[:_MAX_METRICS]
        if "accuracy" in self._metrics:
            names = ["accuracy"]
        metrics = "".join(f"  {name} {self._metrics[name]:.3f}" for name in names)
        if self._first_answer is None:
            return metrics
        first_round, first_time = self._first_answer
        if rounds_done <= first_round:
            return metrics
        seconds_per_round = (now - first_time) / (rounds_done - first_round)
        seconds_left = int(seconds_per_round * (self._rounds - rounds_done))
        minutes, seconds = divmod(seconds_left, 60)
        return f"{metrics}  {minutes}:{seconds:02d} left"

    def _write(self, text: str) -> None:
        if self._out is not None:
            self._out.write(text)
            self._out.flush()
