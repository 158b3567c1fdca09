"""The report's phrases for how and when a run ended, and for why it has no result.

`run.finished` holds the reason why the run ended, such as "stopped". It is None while the run continues.
"""

from collections.abc import Mapping
from datetime import date

from fedbucket.aggregator.summary import VOID_ROUNDS
from fedbucket.learners.kinds import kind_of
from fedbucket.protocol import endings
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import FINAL
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content.facts import RunFacts
from fedbucket.wording import capitalize_first, count


def ending(run: RunFacts) -> str:
    """Return how the run ended, or how far it has come, as a clause."""
    if run.waiting:
        return "Waiting for approvals"
    if run.finished is not None and (never_started(run) or (run.closed_rounds and not run.kept_rounds)):
        return capitalize_first(endings.describe_run_end(run.closed_rounds, run.finished))

    closed = run.kept_rounds
    planned = run.planned_rounds
    if planned and planned != closed:
        rounds = f"{closed} of {planned} rounds"
    else:
        rounds = count(closed, "round")
    if run.local_state in {"interrupted", "unscored"}:
        moment = ", before the final model was scored" if run.local_state == "unscored" else ""
        return f"Not finished: interrupted after {rounds}{moment}"
    if run.local_state == "scoring":
        return "Not finished: the rounds are over, and the results are being computed"
    if run.finished is None:
        if closed:
            return f"Not finished: {rounds} so far"
        return "Not finished: no round has closed yet"
    if run.finished == "rounds":  # the study ran all its rounds
        if closed == 1:
            return "Finished: its one round is done"
        return f"Finished: all {closed} rounds are done"
    return f"Stopped after {rounds}: {endings.REASONS.get(run.finished, run.finished)}"


def never_started(run: RunFacts) -> bool:
    """Return whether a study ended before its first round."""
    return run.closed_rounds == 0 and run.finished in {"declined", "unapproved", "stopped"}


def lacks_result(run: RunFacts) -> bool:
    """Return whether a run has ended before any site's data entered a model or an estimate."""
    are_all_rounds_void = bool(run.rounds) and not run.trained  # `trained`: some round averaged an update
    was_cut_short = run.finished in endings.DISCARDING and not run.kept_rounds  # known even if the rounds are hidden
    return bool(run.finished) and (run.is_unfitted or are_all_rounds_void or was_cut_short or never_started(run))


def has_failed(run: RunFacts) -> bool:
    """Return whether the run is unfinished, was abandoned, was ended by void rounds, or ended with a warning."""
    return run.finished in {None, "void", "abandoned"} or run.warning is not None


def warn_of_unfinished_model(metadata: Mapping[str, str], settings: FederationSettings | None) -> list[Notice]:
    """Return a warning unless a global model's metadata show that its study ended as agreed, or name no round."""
    reason = metadata.get(FINAL)
    if "round" not in metadata or reason not in (None, "void", *endings.DISCARDING):
        return []
    if reason is None:
        return [Notice("unfinished", f"This is model {metadata['round']} of the study and not its final model.")]
    lost_rounds = VOID_ROUNDS if reason == "void" else 1
    completed = max(int(metadata["round"]) - lost_rounds, 0)
    plan = kind_of(settings).plan if settings and settings.uses_sums else ()
    defects = []
    if any(not planned.held_out for planned in plan[completed:]):  # the rounds on held-out rows only evaluate
        defects.append("is unfinished")
    if any(planned.held_out for planned in plan) and not any(planned.held_out for planned in plan[:completed]):
        defects.append("was never evaluated")
    state = " and ".join(defects) or "may be unfinished"
    return [Notice("unfinished", f"The study ended early: {endings.REASONS[reason]}. Its model {state}.")]


def format_date(run: RunFacts) -> str:
    """Return the run's day, such as "9 March 2026"; empty if it is not recorded."""
    if not run.date:
        return ""
    day = date.fromisoformat(run.date)
    return f"{day.day} {day:%B %Y}"


def explain_no_answer(run: RunFacts) -> str:
    """Return the sentence that a report shows when it has no main result (its "answer") to state."""
    if run.local_state == "interrupted":
        return "The run ended before it had its results: `fedbucket run` resumes it."
    if run.local_state == "unscored":
        return "The training has finished: `fedbucket run` scores the model, and writes the full report."
    if run.hidden_rounds:
        return "Per-round results are not shown: the credentials that made this page cannot read rounds/."
    if not run.rounds:
        if run.finished:
            return "No round was run."
        return "No round has closed yet."
    if not run.trained:
        return "No round averaged an update, so there is no result."
    if run.finished:
        return "There is no result."
    return "The answer and the baselines follow once the run has finished."
