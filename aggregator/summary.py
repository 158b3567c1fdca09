"""Summarise a round, and decide whether the run ends with the model that it produced."""

from math import fsum

from fedbucket.aggregator.strategies.stripes import Change
from fedbucket.protocol.endings import Ending
from fedbucket.protocol.records import Cohort, Metrics, Outcome, Summary, VoidBecause
from fedbucket.protocol.settings import FederationSettings

VOID_ROUNDS = 3  # this many consecutive void rounds end a run, because the clients have evidently gone


def summarise(
    settings: FederationSettings,
    cohort: Cohort,
    change: Change | None,
    before: Summary | None,
    left_out: tuple[str, ...] = (),
    outcome: Outcome | None = None,
    too_long: bool = False,
) -> Summary:
    """Return the summary of the cohort's round: a pure function of the arguments.

    Args:
        change: how far the round moved the model; None for a void round.
        before: the previous round's summary; None for round 0.
        left_out: the members that the strategy did not average, sorted.
        outcome: whether the cohort's masks could be removed; None without secure aggregation.
        too_long: whether the norm of the sum exceeds what honest clients can produce.
    """
    because: VoidBecause | None = outcome.void_because if outcome else None
    if too_long:
        because = "norm"
    void = cohort.void or because is not None
    metrics = _mean_metrics(cohort)
    best, stale = _progress(metrics.get(settings.stop.metric), before, void)
    earlier_void_rounds = before.void_rounds if before else 0
    void_rounds = earlier_void_rounds + 1 if void else 0
    forgiven = _forgiven(before, outcome) if void_rounds else 0
    relative = change.relative if change else None
    ended = _finished(settings, cohort.round, relative, stale, void_rounds - forgiven)
    if cohort.abandoned:
        ended = "abandoned"
    elif cohort.stopped:
        ended = "stopped"
    averaged = tuple(member.client for member in cohort.members if member.client not in left_out)
    return Summary(
        federation=cohort.federation,
        round=cohort.round,
        averaged=() if void else averaged,
        left_out=left_out,
        rejected=cohort.rejected,
        withdrawn=cohort.withdrawn,
        absent=cohort.absent,
        num_examples=sum(member.num_examples for member in cohort.members),
        norms={member.client: member.norm for member in cohort.members if member.norm is not None},
        relative_change=relative,
        metrics=metrics,
        client_metrics={member.client: member.metrics for member in cohort.members if member.metrics},
        best=best,
        stale_rounds=stale,
        void_rounds=void_rounds,
        forgiven=None if outcome is None else forgiven,
        void_because=because,
        finished=ended,
    )


def _forgiven(before: Summary | None, outcome: Outcome | None) -> int:
    """Return how many of the consecutive void rounds up to this one revealed a new fault."""
    forgiven = 0
    if before is not None and before.void_rounds:
        forgiven = before.forgiven or 0
    if outcome is not None and outcome.forgiven:
        forgiven += 1
    return forgiven


def _finished(
    settings: FederationSettings, round_: int, relative: float | None, stale: int, void_rounds: int
) -> Ending | None:
    stop = settings.stop
    if void_rounds >= VOID_ROUNDS:
        return "void"
    if stop.tolerance is not None and relative is not None and relative < stop.tolerance:
        return "tolerance"
    if stop.patience is not None and stale >= stop.patience:
        return "patience"
    if round_ + 1 >= settings.total_rounds:
        return "rounds"
    return None


def _mean_metrics(cohort: Cohort) -> Metrics:
    weighted: dict[str, list[tuple[int, float]]] = {}
    for member in cohort.members:
        for name, value in sorted(member.metrics.items()):
            weighted.setdefault(name, []).append((member.num_examples, value))
    return {name: _mean(values) for name, values in sorted(weighted.items())}


def _mean(values: list[tuple[int, float]]) -> float:
    # The built-in sum of floats changed in Python 3.12, and the summary must be identical everywhere.
    return fsum(weight * value for weight, value in values) / sum(weight for weight, _ in values)


def _progress(value: float | None, before: Summary | None, void: bool) -> tuple[float | None, int]:
    best, stale = (before.best, before.stale_rounds) if before else (None, 0)
    if value is None or void:
        return best, stale  # without a metric, the round counts neither as progress nor as stale
    if best is None or value > best:
        return value, 0
    return best, stale + 1
