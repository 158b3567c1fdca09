"""How a federation ends: the reasons and exit statuses that the terminal, the report and `summary.json` share.

A round is *void* if it closes without an average, and so leaves the model unchanged.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

Ending = Literal["rounds", "tolerance", "patience", "void", "stopped", "abandoned", "declined", "unapproved"]
"""Why a federation ended. "rounds" means that it completed all its rounds, and `REASONS` explains the others."""
DISCARDING = ("stopped", "abandoned")
"""The endings that discard the last round."""

REASONS: Mapping[str, str] = {
    "tolerance": "the model changed by less than the agreed tolerance",
    "patience": "the metrics that sites share had stopped improving",
    "void": "three rounds in a row were void",
    "stopped": "the coordinator stopped it, and the open round was discarded",
    "abandoned": "too few sites remained for a quorum, and the open round was discarded",
    "declined": "too few sites remained to start it",
    "unapproved": "too few sites approved it in full and in time",
}
"""Why a federation ended before all its rounds were done."""

VOID_REASONS: Mapping[str, str] = {
    "quorum": "too few sites were accepted",
    "answers": "too few sites helped to remove the masks of the sum",
    "shares": "a site sent invalid secret shares, or accused another site of doing so",
    "norm": "the sum is larger than honest sites can make it: an update is corrupt, but the masks hide which one",
    "stopped": "the study was stopped",
}
"""Why a round was void, by a summary's `void_because`."""

# Exit statuses.
AS_INTENDED = 0
FAILED = 1
NOT_AVERAGED = 4  # a site's updates did not enter the model
PAUSED = 75  # EX_TEMPFAIL of sysexits.h: the same command resumes the run

# Explanations of the causes in `RunOutcome.never_averaged`. Each is printed in parentheses after its cause.
_CAUSES: Mapping[str, str] = {
    "rejected: non-finite": "NaN or infinity: use a smaller learning_rate, or look for NaN in the data",
    "withdrawn": "it withdrew or was withdrawn, or no round was both approved and within the privacy budget",
    "absent": "the rounds closed without an answer",
    "left out": "by the strategy",
    "void": "the round gave no average; the report shows why",
}
_MAX_NAMED_CLIENTS = 5  # per cause in a warning; `status` and summary.json list all of them


@dataclass(frozen=True)
class RunOutcome:
    """The result of a finished run.

    Attributes:
        rounds: the number of rounds after which the run ended.
        reason: why the run ended, as an `Ending`.
        clients: all clients that any round asked.
        never_averaged: for each client that no round averaged, the cause in its last round, such as "absent".
        void_at_last: the number of consecutive void rounds at the end.
        moved: whether any round changed the model.
        measurable: whether any metric of the last model is finite; True if it was not evaluated.
        fitted: whether the last model has learned anything, by the criterion of its kind of model. A model can move
            without being fitted, for example if only the rounds that learn the columns' ranges were completed.
        problem: why a regression has no estimates although it was fitted, such as separation.
        rarely_answered: for each client that answered under half of its rounds, how many it answered, and of how many.
    """

    rounds: int
    reason: str
    clients: Sequence[str]
    never_averaged: Mapping[str, str]
    void_at_last: int = 0
    moved: bool = True
    measurable: bool = True
    fitted: bool = True
    problem: str | None = None
    rarely_answered: Mapping[str, tuple[int, int]] = field(default_factory=dict)

    @property
    def in_json(self) -> dict[str, Any]:
        """The first fields of `summary.json`."""
        return {
            "warning": self.warning,
            "exit_status": self.exit_status,
            "never_averaged": dict(self.never_averaged),
            "fitted": self.fitted,
        }

    @property
    def learned(self) -> bool:
        """Whether any round was averaged. If not, the final model equals the initial model."""
        return self.rounds > 0 and len(self.never_averaged) < len(self.clients)

    @property
    def exit_status(self) -> int:
        """The exit status of a command that reports on the run."""
        if self.never_averaged:
            return NOT_AVERAGED
        if self.reason in {"void", "abandoned"} or not self.rounds or self.problem:
            return FAILED
        if self.moved and self.measurable and self.fitted:
            return AS_INTENDED
        return FAILED

    @property
    def warning(self) -> str | None:
        """The warning to print first: who was never averaged, and what else went wrong; None if nothing did."""
        sentences = []
        if self.never_averaged:
            sentences.append(self._describe_never_averaged())
        sentences.extend(self._describe_model_problems())
        sentences.extend(self._describe_rare_answers())
        return " ".join(sentences) or None

    def _describe_rare_answers(self) -> Iterator[str]:
        shares = {client: answered / asked for client, (answered, asked) in self.rarely_answered.items()}
        rarest_first = sorted(self.rarely_answered.items(), key=lambda entry: shares[entry[0]])
        clients = [
            f"{client} ({answered} of {asked})"
            for client, (answered, asked) in rarest_first
            if client not in self.never_averaged
        ]
        if clients:
            whose = "its" if len(clients) == 1 else "their"
            names = _list_clients(clients)
            yield f"{names} answered under half of the rounds, so the model reflects {whose} data less."

    def _describe_model_problems(self) -> Iterator[str]:
        """Yield the problems of the last model. A study that averaged no update has no model to check."""
        if not self.rounds:
            yield "The study did not start, so there is no result and no budget was spent."
        if not self.learned:
            return
        if self.moved and not self.fitted:
            yield "No fitting round was completed, so there is no model to use."
        if self.problem:
            yield self.problem
        if not self.moved:
            yield "No round changed the model: the learning rate is too small, or train() returns what it was given."
        if not self.measurable:
            yield (
                "No metric of the last model is a finite number: it has diverged (use a smaller learning rate), or "
                "the metrics have no value on these test rows."
            )
        # If void rounds ended the run, the description of its ending already reports them.
        if self.void_at_last and self.reason != "void":
            if self.void_at_last > 1:
                opening = f"The last {self.void_at_last} rounds were void"
            else:
                opening = "The last round was void"
            yield f"{opening}: the last model is unchanged from the round before."

    def _describe_causes(self) -> str:
        """Return why clients were never averaged, with the clients grouped by cause."""
        if self.reason == "stopped" and self.rounds == 1:
            return "It was stopped in its first round"
        clients_by_cause: dict[str, list[str]] = {}
        for client, cause in self.never_averaged.items():
            clients_by_cause.setdefault(cause, []).append(client)
        groups = [f"{_list_clients(clients)}: {_explain_cause(cause)}" for cause, clients in clients_by_cause.items()]
        return "; ".join(groups)

    def _describe_never_averaged(self) -> str:
        details = self._describe_causes()
        if not self.learned:
            return f"No round was averaged, so nothing was learned. {details}."
        return f"{len(self.never_averaged)} of {len(self.clients)} sites took no part in the model. {details}."


def count_kept_rounds(closed_rounds: int, reason: str | None) -> int:
    """Return the number of closed rounds, without the one that a run's ending has discarded."""
    return max(closed_rounds - 1, 0) if reason in DISCARDING else closed_rounds


def describe_run_end(rounds: int, reason: str) -> str:
    """Describe the end of a run: after how many rounds and, if it ended early, why."""
    if not rounds:
        if reason == "stopped":  # the text in `REASONS` mentions a discarded round, but there was none
            return "ended before its first round: the coordinator stopped it"
        return f"ended before its first round: {REASONS[reason]}"
    kept = count_kept_rounds(rounds, reason)
    if not kept:
        return f"stopped in its first round: {REASONS[reason]}"
    duration = "1 round" if kept == 1 else f"{kept} rounds"
    if reason == "rounds":
        return f"finished after {duration}"
    return f"stopped after {duration}: {REASONS.get(reason, reason)}"


def _explain_cause(cause: str) -> str:
    if cause in _CAUSES:
        # In a round's records, "withdrawn" means that the client skipped the round.
        label = "skipped" if cause == "withdrawn" else cause
        return f"{label} ({_CAUSES[cause]})"
    return cause


def _list_clients(clients: Sequence[str]) -> str:
    names = ", ".join(clients[:_MAX_NAMED_CLIENTS])
    if len(clients) > _MAX_NAMED_CLIENTS:
        names += f" and {len(clients) - _MAX_NAMED_CLIENTS} more"
    return names


def worst_status(statuses: Collection[int]) -> int:
    """Return one exit status for several runs. `FAILED` is the worst, although its number is not the largest."""
    if FAILED in statuses:
        return FAILED
    return max(statuses, default=AS_INTENDED)
