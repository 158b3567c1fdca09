"""`rounds.jsonl`: a local run's log of each round's results and timings. The buckets remain the source of truth.

A timing is a `Span`: (step, client, start, end), in seconds since the run started.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedbucket.aggregator.next_model import read_pruned, read_summary
from fedbucket.files import replacing
from fedbucket.protocol import keys
from fedbucket.protocol.errors import NotFound, RunStopped
from fedbucket.protocol.public import newest_model
from fedbucket.protocol.records import Metrics, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store, exists
from fedbucket.reports.content.lines import Span, count_transferred_bytes, round_line
from fedbucket.reports.content.masks import summarize_unmasking


@dataclass
class Journal:
    """Writes exactly one line per round, in order.

    Attributes:
        began: this process's start time, in seconds since 1970. Spans are measured from it.
        offset: the seconds that earlier, interrupted processes took. They are added to every span. The value is
            read from the existing log, and replaces any that is passed.
    """

    path: Path
    store: Store
    settings: FederationSettings
    began: float
    offset: float = 0.0
    _spans: dict[int, list[Span]] = field(default_factory=dict)
    _pending_metrics: dict[int, Metrics] = field(default_factory=dict)
    _next_round: int = 0

    def __post_init__(self) -> None:
        closed_rounds = newest_model(self.store, self.settings.name) or 0  # model n exists once n rounds have closed
        lines = read_rounds(self.path)[:closed_rounds]  # after a power failure, the log may be ahead of the bucket
        with replacing(self.path) as draft:
            json_lines = [json.dumps(line) + "\n" for line in lines]
            draft.write_text("".join(json_lines), encoding="utf-8")  # drops a truncated last line
        self._next_round = len(lines)
        self.offset = max((end for _, _, _, end in list_spans(lines)), default=0.0)

    @property
    def next_round(self) -> int:
        """The first round without a line."""
        return self._next_round

    def span(self, round_: int, step: str, client: str | None, started: float, ended: float) -> None:
        """Record that a step of a round ran from `started` to `ended`, in seconds since 1970."""
        shift = self.offset - self.began
        span = (step, client, round(started + shift, 4), round(ended + shift, 4))
        self._spans.setdefault(round_, []).append(span)

    def close(self, round_: int, metrics: Metrics) -> None:
        """Record that a round has closed. Its line is written as soon as all earlier rounds have their lines.

        Args:
            metrics: the test set's metrics of the model that the round produced; empty without a test set.
        """
        self._pending_metrics[round_] = metrics
        with self.path.open("a", encoding="utf-8") as file:
            while self._next_round in self._pending_metrics:
                line = self._build_line(self._next_round, self._pending_metrics.pop(self._next_round))
                file.write(json.dumps(line) + "\n")
                self._next_round += 1

    def _build_line(self, round_: int, metrics: Metrics) -> dict[str, Any]:
        summary = read_summary(self.store, self.settings.name, round_)
        if summary is None:
            raise AssertionError(f"round {round_} has a model and no summary")
        unmasking = summarize_unmasking(self.store, self.settings, summary, self._read_creation_time)
        bytes_moved = self._count_bytes(round_, summary)
        spans = self._spans.pop(round_, [])
        return round_line(summary, metrics, bytes_moved, spans, unmasking)

    def _read_creation_time(self, key: keys.Key) -> float | None:
        if exists(self.store, str(key)):
            return self.store.stat(str(key)).created
        return None

    def _count_bytes(self, round_: int, summary: Summary) -> dict[str, int]:
        name = self.settings.name
        model_size = self.store.stat(str(keys.Model(name, round_))).size
        without_update = {*summary.absent, *summary.withdrawn}
        uploaders = [client for client in self.settings.roster if client not in without_update]
        pruned = read_pruned(self.store, name, round_)
        pruned_sizes = {update.key: update.size for update in pruned.removed} if pruned else {}
        sizes = []
        for client in uploaders:
            key = str(keys.Answer(name, client, round_))
            with suppress(NotFound):  # the round did not ask this client, or its update has been deleted
                sizes.append(pruned_sizes[key] if key in pruned_sizes else self.store.stat(key).size)
        return count_transferred_bytes(model_size, sizes)


def list_spans(rounds: Sequence[Mapping[str, Any]]) -> list[Span]:
    """Return the timed steps in all lines of rounds.jsonl."""
    return [span for line in rounds for span in line["spans"]]


def is_measurable(rounds: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the last line of rounds.jsonl has a finite metric, or no metrics at all."""
    if not rounds or not rounds[-1]["metrics"]:
        return True
    last_metrics = rounds[-1]["metrics"]
    return any(value is not None for value in last_metrics.values())  # NaN and infinity are stored as null


def read_rounds(path: Path) -> list[dict[str, Any]]:
    """Return the complete lines of rounds.jsonl, in order; none if the file does not exist.

    Raises:
        RunStopped: a line is not JSON.
    """
    if not path.exists():
        return []
    *lines, _incomplete = path.read_text("utf-8").split("\n")  # text after the last newline is only partly written
    try:
        return [json.loads(line) for line in lines]
    except ValueError as error:
        raise RunStopped(
            f"{path}: expected a line of JSON for each round: {error}; remove it: `fedbucket run` recreates it"
        ) from error
