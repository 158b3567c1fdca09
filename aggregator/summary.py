"""Summarise a round, and decide whether the run ends with the model that it produced.

`next_model` stores the summary before the model. The summary is computed from the round's cohort, whose members are the
accepted updates. It carries the counters for early stopping and for consecutive void rounds on to the next round.
"""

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
    takes_step: bool = True,
) -> Summary:
    """Return the summary of the cohort's round: a pure function of the arguments.

    Args:
        change: how far the round moved the model; None for a void round, and if the change was not measured.
        before: the previous round's summary; None for round 0.
        left_out: the members that the strategy did not average, sorted.
        outcome: whether the cohort's masks could be removed; None without secure aggregation.
        too_long: whether the norm of the sum exceeds what honest clients can produce.
        takes_step: False for the histogram round of self-tuning, which the stopping rules skip.
    """
    void_because: VoidBecause | None = outcome.void_because if outcome else None
    if too_long:
        void_because = "norm"
    void = cohort.void or void_because is not None  # `cohort.void`: the round ended without a quorum
    void_rounds, forgiven_rounds = _count_void_rounds(before, outcome) if void else (0, 0)

    metrics = _mean_metrics(cohort)
    stop_metric = None if void or not takes_step else metrics.get(settings.stop.metric)
    best, stale_rounds = _track_progress(stop_metric, before)
    relative_change = change.relative if change else None

    counted_void_rounds = void_rounds - forgiven_rounds
    step_change = relative_change if takes_step else None
    ending = _find_ending(settings, cohort.round, step_change, stale_rounds, counted_void_rounds)
    if cohort.abandoned:  # the aggregator itself requested the stop, because too few clients remained
        ending = "abandoned"
    elif cohort.stopped:
        ending = "stopped"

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
        relative_change=relative_change,
        metrics=metrics,
        client_metrics={member.client: member.metrics for member in cohort.members if member.metrics},
        best=best,
        stale_rounds=stale_rounds,
        void_rounds=void_rounds,
        forgiven=None if outcome is None else forgiven_rounds,
        void_because=void_because,
        finished=ending,
    )


def _count_void_rounds(previous_summary: Summary | None, outcome: Outcome | None) -> tuple[int, int]:
    """Return the number of consecutive void rounds up to this void one, and how many of them are forgiven."""
    void_rounds = previous_summary.void_rounds + 1 if previous_summary else 1
    return void_rounds, _count_forgiven(previous_summary, outcome)


def _count_forgiven(previous_summary: Summary | None, outcome: Outcome | None) -> int:
    """Return how many of the consecutive void rounds up to this one do not count towards `VOID_ROUNDS`.

    A void round is forgiven if it revealed a new secure aggregation fault, because the next round may succeed without
    the faulty client.
    """
    forgiven_rounds = 0
    if previous_summary is not None and previous_summary.void_rounds:
        forgiven_rounds = previous_summary.forgiven or 0  # None without secure aggregation
    if outcome is not None and outcome.forgiven:
        forgiven_rounds += 1
    return forgiven_rounds


def _find_ending(
    settings: FederationSettings, round_: int, relative_change: float | None, stale_rounds: int, void_rounds: int
) -> Ending | None:
    """Return the reason why the run ends after this round; None if it continues."""
    stop = settings.stop
    if void_rounds >= VOID_ROUNDS:
        return "void"
    if stop.tolerance is not None and relative_change is not None and relative_change < stop.tolerance:
        return "tolerance"
    if stop.patience is not None and stale_rounds >= stop.patience:
        return "patience"
    if round_ + 1 >= settings.total_rounds:
        return "rounds"
    return None


def _mean_metrics(cohort: Cohort) -> Metrics:
    """Return each shared metric's mean over the members that report it, weighted by their examples."""
    weighted: dict[str, list[tuple[int, float]]] = {}
    for member in cohort.members:
        for name, value in sorted(member.metrics.items()):
            weighted.setdefault(name, []).append((member.num_examples, value))
    return {name: _weighted_mean(values) for name, values in sorted(weighted.items())}


def _weighted_mean(values: list[tuple[int, float]]) -> float:
    # The built-in sum of floats changed in Python 3.12, and the summary must be identical everywhere.
    weighted_sum = fsum(weight * value for weight, value in values)
    total_weight = sum(weight for weight, _ in values)
    return weighted_sum / total_weight


def _track_progress(value: float | None, previous_summary: Summary | None) -> tuple[float | None, int]:
    """Return the highest value of the stopping metric so far, and the number of rounds without an improvement."""
    best = previous_summary.best if previous_summary else None
    stale_rounds = previous_summary.stale_rounds if previous_summary else 0
    if value is None:
        return best, stale_rounds  # without a metric, the round counts neither as progress nor as stale
    if best is None or value > best:
        return value, 0
    return best, stale_rounds + 1
