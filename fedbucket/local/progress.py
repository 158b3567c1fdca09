"""The progress of a run: one live line on a terminal, and a few lines anywhere else."""

import logging
import os
import sys
import time
from collections.abc import Callable, Collection, Sequence
from typing import TextIO

from fedbucket.learners.results.comparison import guess_mask_metric, metric_order
from fedbucket.learners.results.scores import PERPLEXITY
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics

_REDRAW_SECONDS = 0.1
_CLEAR = "\r\x1b[K"  # return to the start of the line, and erase it
_DEFAULT_COLUMNS = 1000  # for a terminal that reports no size
_MAX_METRICS = 2  # the line shows at most this many metrics if accuracy is not measured
_MAX_DOTS = 20  # the line shows one dot per client, unless there are more clients than this
_LOGGED_PARTS = 5  # without a terminal, the run is divided into this many equal parts, and each ends with a line
# A further line corrects an expected time that was off by more than this factor and this many seconds.
_CORRECTED_FACTOR = 2
_CORRECTED_SECONDS = 30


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
        clock: returns seconds.
    """

    def __init__(self, out: TextIO | None, rounds: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._out = out
        self._is_terminal = out is not None and out.isatty()
        self._rounds = rounds
        self._clock = clock
        self._timed_from: tuple[int, float] | None = None  # (rounds done, time), to estimate the time left
        self._seconds_per_round: float | None = None
        self._logged_seconds_per_round: float | None = None
        self._metrics: Metrics = {}
        self._drawn_at = 0.0
        self._logged_stages: set[str] = set()
        self._parts_done_at_last_line = 0

    def start(self, round_: int) -> None:
        """Start to time the rounds, when the first round of this process opens."""
        if self._timed_from is None:
            self._timed_from = (round_, self._clock())

    def answered(self, round_: int, clients: Collection[str], asked: Sequence[str]) -> None:
        """Show which of the asked clients have answered, in the order of `asked`."""
        self.start(round_)
        now = self._clock()
        if not self._is_terminal or now - self._drawn_at <= _REDRAW_SECONDS:
            return
        self._drawn_at = now
        dots = ""
        if len(asked) <= _MAX_DOTS:
            symbols = ["●" if client in clients else "○" for client in asked]
            dots = "".join(symbols) + " "
        head = f"round {round_ + 1}/{self._rounds}  "
        answered = f"{len(clients)}/{len(asked)} answered"
        tail = self._describe_metrics_and_time(rounds_done=round_)  # rounds are numbered from 0
        full_line = f"{head}{dots}{answered}{tail}"
        shorter_line = f"{head}{answered}{tail}"
        shortest_line = f"{head}{answered}"
        self._draw(full_line, shorter_line, shortest_line)

    def evaluated(self, round_: int, metrics: Metrics) -> None:
        """Record a closed round's metrics. Without a terminal, print a line after the first round and each fifth."""
        if metrics:  # otherwise, keep showing the previous ones
            self._metrics = metrics
        rounds_done = round_ + 1
        parts_done = _LOGGED_PARTS * rounds_done // max(self._rounds, 1)
        self._time_rounds(rounds_done)
        is_due = parts_done > self._parts_done_at_last_line or self._has_new_estimate(rounds_done)
        if not self._is_terminal and is_due:
            self._logged_seconds_per_round = self._seconds_per_round
            self._parts_done_at_last_line = parts_done
            tail = self._describe_metrics_and_time(rounds_done)
            self._write(f"round {rounds_done}/{self._rounds}{tail}\n")

    def voided(self, round_: int) -> None:
        """Warn of a round that averaged nothing."""
        notice = Notice("void-round", f"round {round_ + 1}/{self._rounds} is void: no update was averaged")
        self.note(notice.line)

    def step(self, stage: str, done: int, total: int) -> None:
        """Show the progress of a stage after the rounds. Without a terminal, print only the stage's name."""
        if self._is_terminal:
            self._draw(f"{stage}: {done}/{total}")
        elif stage not in self._logged_stages:
            self._logged_stages.add(stage)
            self._write(f"{stage} …\n")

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

    def _time_rounds(self, rounds_done: int) -> None:
        if self._timed_from is None:
            return
        earlier_rounds, started_at = self._timed_from
        if rounds_done <= earlier_rounds:
            return
        now = self._clock()
        if self._seconds_per_round is None:  # the first round also warms up, so later estimates leave it out
            self._timed_from = (rounds_done, now)
        self._seconds_per_round = (now - started_at) / (rounds_done - earlier_rounds)

    def _has_new_estimate(self, rounds_done: int) -> bool:
        """Return whether the log lacks an expected time, or has one that is far off."""
        if self._seconds_per_round is None:
            return False
        if self._logged_seconds_per_round is None:
            return True
        shorter, longer = sorted([self._seconds_per_round, self._logged_seconds_per_round])
        error_seconds = (longer - shorter) * (self._rounds - rounds_done)
        return longer > _CORRECTED_FACTOR * shorter and error_seconds > _CORRECTED_SECONDS

    def _describe_metrics_and_time(self, rounds_done: int) -> str:
        """Return the latest metrics and the estimated time left, after `rounds_done` rounds."""
        names = list(self._metrics)[:_MAX_METRICS]
        if {"loss", PERPLEXITY} <= self._metrics.keys():  # a language model
            names = ["loss"]
        elif (mask_metric := guess_mask_metric(self._metrics)) in self._metrics:
            names = metric_order(self._metrics, mask_metric)[:1]
        elif "accuracy" in self._metrics:
            names = ["accuracy"]
        metrics = "".join(f"  {name} {_format_metric(self._metrics[name])}" for name in names)
        if self._seconds_per_round is None:
            return metrics
        seconds_left = int(self._seconds_per_round * (self._rounds - rounds_done))
        minutes, seconds = divmod(seconds_left, 60)
        return f"{metrics}  {minutes}:{seconds:02d} left"

    def _write(self, text: str) -> None:
        if self._out is not None:
            self._out.write(text)
            self._out.flush()


def _format_metric(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.3f}"
