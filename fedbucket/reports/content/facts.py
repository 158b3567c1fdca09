"""The typed rounds and protocol facts of a run. Missing fields are tolerated, so that older runs still open."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fedbucket.learners.results.comparison import LOCAL_MODELS, ClientResult, Result, client_result, mean_of, results_of
from fedbucket.learners.results.lenient import mapping, names, number, numbers, text


@dataclass(frozen=True)
class Span:
    """One step of one party, in seconds since the run started. The parent's steps have no client."""

    step: str
    client: str | None
    start: float
    end: float


@dataclass(frozen=True)
class Unmasking:
    """How the masks of a round were removed.

    Attributes:
        counted: the clients whose answers were used.
        seconds: from the frozen cohort to each client's answer.
        refused: clients that sent shares which were not dealt to them.
        disputes: pairs of a dealer and a client that reports an invalid share from it.
        faulty: clients that dealt inconsistent shares.
    """

    counted: tuple[str, ...]
    seconds: Mapping[str, float]
    void_because: str | None
    refused: tuple[str, ...]
    disputes: tuple[tuple[str, ...], ...]
    faulty: tuple[str, ...]


@dataclass(frozen=True)
class ReportedRound:
    """One line of `rounds.jsonl`.

    `metrics` describe the model that the round produced, and `shared_metrics` the model that it started from.
    """

    number: int
    void: bool
    cohort: tuple[str, ...]
    absent: tuple[str, ...]
    withdrawn: tuple[str, ...]
    left_out: tuple[str, ...]
    rejected: Mapping[str, str]
    metrics: Mapping[str, float]
    relative_change: float | None
    shared_metrics: Mapping[str, Mapping[str, Any]]
    shared_mean: Mapping[str, float]
    norms: Mapping[str, float]
    unmasking: Unmasking | None
    bytes: Mapping[str, float]
    seconds: float | None
    spans: tuple[Span, ...]


@dataclass(frozen=True)
class Run:
    """`summary.json` and all rounds.

    Attributes:
        warning: which clients were never averaged, and why.
        results: by metric, on the common test set; accuracy comes first.
        constant: the name of the constant baseline: majority class or mean.
        task: the task's path, relative to the page's folder.
        bucket_only: whether the run was read from the parent bucket, which has no test set, baseline or ledger.
        shares_metrics_openly: whether clients upload their metrics without noise.
        is_unfitted: whether the run ended before any fitting round was completed.
        hidden_rounds: the number of closed rounds whose records a client's permissions hide; `rounds` is then empty.
        purpose, waiting, not_taking_part: a study's purpose, whether it awaits approvals, and its absent members.
    """

    name: str
    date: str | None
    version: str | None
    planned_rounds: int | None
    clients: tuple[str, ...]
    rounds: tuple[ReportedRound, ...]
    results: Mapping[str, Result]
    by_client: tuple[ClientResult, ...]
    constant: str
    test_examples: int | None
    privacy: Mapping[str, Any]
    seconds: float | None
    finished: str | None
    data_split: str | None
    warning: str | None
    task: str | None
    bucket_only: bool
    shares_metrics_openly: bool = False
    is_unfitted: bool = False
    hidden_rounds: int = 0
    purpose: str | None = None
    waiting: bool = False
    not_taking_part: tuple[str, ...] = ()

    @property
    def void_rounds(self) -> list[int]:
        return [each.number for each in self.rounds if each.void]

    @property
    def trained(self) -> bool:
        """Whether any round averaged an update. If not, the last model is the untrained initial one."""
        return any(each.cohort for each in self.rounds)

    @property
    def tested(self) -> bool:
        """Whether any model was evaluated on a common test set."""
        return bool(self.results) or any(each.metrics for each in self.rounds)

    def measured(self, each: ReportedRound) -> Mapping[str, float]:
        """Return a round's metrics on the test set or, where there is none, as clients shared them."""
        if self.tested:
            return each.metrics
        return each.shared_mean

    @property
    def private(self) -> bool:
        return self.privacy.get("mechanism") not in {None, "none"}


def read(summary: Mapping[str, Any], rounds: Iterable[Mapping[str, Any]]) -> Run:
    """Parse a summary and its rounds. A null, missing or non-finite value becomes None or empty."""
    lines = tuple(_round(index, line) for index, line in enumerate(rounds))
    tested = number(summary.get("test_examples"))
    planned = number(summary.get("planned_rounds", summary.get("rounds")))
    metrics = mapping(summary.get("metrics"))
    means = {model: mean_of(mapping(metrics.get(model))) for model in LOCAL_MODELS}
    clients = mapping(summary.get("by_client"))
    return Run(
        name=str(summary.get("name") or "unnamed"),
        date=text(summary.get("date")),
        version=text(summary.get("version")),
        planned_rounds=None if planned is None else int(planned),
        clients=_clients(summary, lines),
        rounds=lines,
        results=results_of({**metrics, **means}, mapping(summary.get("gains"))),
        by_client=tuple(client_result(str(client), mapping(fields)) for client, fields in clients.items()),
        constant=str(summary.get("constant") or "constant"),
        test_examples=int(tested) if tested else None,
        privacy=mapping(summary.get("privacy")),
        seconds=number(summary.get("seconds")),
        warning=text(summary.get("warning")),
        is_unfitted=summary.get("fitted") is False,
        finished=text(mapping(summary.get("finished")).get("reason")),
        data_split=text(summary.get("data_split")),
        task=text(summary.get("task")),
        bucket_only=summary.get("source") == "parent bucket",
        shares_metrics_openly=summary.get("metrics_shared") == "open",
        hidden_rounds=int(number(summary.get("rounds")) or 0) if summary.get("limited") else 0,
        purpose=text(summary.get("purpose")),
        waiting=bool(summary.get("waiting")),
        not_taking_part=names(summary.get("not_taking_part")),
    )


def _round(index: int, line: Mapping[str, Any]) -> ReportedRound:
    at = number(line.get("round"))
    return ReportedRound(
        number=index if at is None else int(at),
        void=bool(line.get("void")),
        cohort=names(line.get("cohort")),
        absent=names(line.get("absent")),
        withdrawn=names(line.get("withdrawn")),
        left_out=names(line.get("left_out")),
        rejected={str(client): str(reason) for client, reason in mapping(line.get("rejected")).items()},
        metrics=numbers(line.get("metrics")),
        relative_change=number(line.get("relative_change")),
        shared_metrics={str(client): mapping(shared) for client, shared in mapping(line.get("shared_metrics")).items()},
        shared_mean=numbers(line.get("shared_mean")),
        norms=numbers(line.get("norms")),
        unmasking=_unmasking(line.get("unmasking")),
        bytes=numbers(line.get("bytes")),
        seconds=number(mapping(line.get("seconds")).get("total")),
        spans=tuple(_spans(line.get("spans") or ())),
    )


def _unmasking(value: object) -> Unmasking | None:
    fields = mapping(value)
    if not fields:
        return None
    return Unmasking(
        counted=names(fields.get("counted")),
        seconds=numbers(fields.get("seconds")),
        void_because=text(fields.get("void_because")),
        refused=names(fields.get("refused")),
        disputes=tuple(names(pair) for pair in fields.get("disputes") or ()),
        faulty=names(fields.get("faulty")),
    )


def _spans(spans: Iterable[Sequence[Any]]) -> Iterable[Span]:
    for step, client, start, end in spans:
        begin = number(start)
        finish = number(end)
        if begin is not None and finish is not None and finish >= begin:
            yield Span(str(step), None if client is None else str(client), begin, finish)


def _clients(summary: Mapping[str, Any], rounds: Sequence[ReportedRound]) -> tuple[str, ...]:
    named = names(summary.get("clients"))
    return named or tuple(sorted({client for each in rounds for client in (*each.cohort, *each.absent)}))
