"""Warnings and notes about a study, as typed values that every output can show.

Every output shows every notice in full, whatever its limit on length. `FOLDED_ON_SHEET` and `FOLDED_IN_RESULTS` list
the exceptions. A notice about a site's own data or budget is shown to that site, and never sent.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal, get_args

from fedbucket.wording import full_stop

Severity = Literal["danger", "warning", "note"]

DangerCode = Literal["no-privacy", "reconstruction", "positional-split", "dependent-rows"]
"""The codes of notices that mean that no privacy guarantee holds."""

WarningCode = Literal[
    # The protection that a study's settings give.
    "custom-code",
    "per-site",
    "site-effects",
    "open-metrics",
    "weak-epsilon",
    "weak-fallback",
    "no-collusion",
    "absent-site",
    "masks-dropped",
    "held-keys",
    "outdated-holdout",
    "weaker-protection",
    "learned-schema",
    "published-levels",
    "unverified-device",
    "unstated-privacy",
    "overlapping-examples",
    "small-counts",
    "event-times",
    "weak-delta",
    # One site's decision to approve a study.
    "new-members",
    "table-missing",
    "table-changed",
    "no-budget",
    "other-ledger",
    "partial-budget",
    "refusal",
    "draft",
    "missing-charges",
    "sheet-not-written",
    "incomplete-agreement",
    # One site's data.
    "repeated-identifier",
    "shared-persons",
    "tiny-sites",
    "outgrown-offer",
    "data-unfit",
    "data-unchecked",
    "data-doubt",
    "prepared-differently",
    "no-usable-rows",
    "small-crossed-cell",
    "rare-outcome",
    "biased-exclusion",
    "unapplied-format",
    "writable-database",
    # Whether a study can run, and what it can find.
    "superseded-method",
    "unused-settings",
    "excess-noise",
    "few-rounds",
    "many-masked-sites",
    "maximised-error",
    "no-evaluation",
    "doubtful-column",
    "unchecked-weights",
    "unscaled-inputs",
    "task-requirements",
    "in-memory",
    "old-party",
    "silent-party",
    "former-site",
    "cloud-setup",
    "missed-round",
    "unused-update",
    "doubtful-update",
    "unlike-dictionary",
    # Whether a result is valid.
    "made-up-rows",
    "biased-method",
    "site-confounding",
    "narrow-intervals",
    "training-overlap",
    "similar-examples",
    "grouped-metrics",
    "not-converged",
    "unchecked-fit",
    "unknown-scales",
    "lost-state",
    "no-better-than-constant",
    "only-means",
    "worsened",
    "imprecise-evaluation",
    "withheld",
    "missing-sites",
    "changed-rows",
    "outcome-count",
    "rows-left-out",
    "clipped-values",
    "unfamiliar-inputs",
    "miscalibrated",
    "clipped-errors",
    "mean-intercept",
    "lossy-export",
    "sampled-baselines",
    "void-round",
    "report-not-written",
    "unfinished",
    "abnormal-ending",
    # A stored warning that has no code, or a code that only a later version knows.
    "recorded",
]

NoteCode = Literal[
    "not-adjusted-for-site",
    "noised-site-effects",
    "unknown-origin",
    "average-site",
    "includes-site",
    "counting",
    "rescaled",
    "one-site",
    "new-table",
    "sampled-proposal",
    "proposed-target",
    "unused-codes",
    "proposed-setting",
    "full-quorum",
    "data-remark",
    "task-remark",
    "large-storage",
    "large-memory",
]
"""The codes of notices that help to interpret a result or a command's findings. They do not indicate a fault."""

Code = DangerCode | WarningCode | NoteCode

SEVERITIES: Mapping[str, Severity] = {
    **dict.fromkeys(get_args(DangerCode), "danger"),
    **dict.fromkeys(get_args(WarningCode), "warning"),
    **dict.fromkeys(get_args(NoteCode), "note"),
}

FOLDED_ON_SHEET: Mapping[str, str] = dict.fromkeys(
    [
        "repeated-identifier",
        "outgrown-offer",
        "data-unfit",
        "data-doubt",
        "small-crossed-cell",
        "rare-outcome",
        "biased-exclusion",
        "task-remark",
    ],
    "the detail quotes the member's rows without noise, and the sheet's readers may not be allowed to see them",
)
"""The codes of notices whose detail is omitted from the approval sheet (the printable review), each with the reason."""

FOLDED_IN_RESULTS: Mapping[str, str] = {
    "no-privacy": "the privacy line of every result already says that differential privacy is off",
    "custom-code": "it asks a member to review code before approving, and says nothing about the result",
    "absent-site": "it asks for a decision before the study, and every result says that differential privacy is off",
    "weak-fallback": "it asks for a decision before the study, and every result has the ε if secure aggregation fails",
    "noised-site-effects": "every default model has site intercepts, ε covers them, and the methods text names them",
}
"""The codes of notices that appear in a member's review but not in the results, each with the reason."""


@dataclass(frozen=True)
class Notice:
    """A fact that affects the decision to take part in a study, or the validity of its result.

    Attributes:
        sentence: the fact, as a sentence that can stand alone.
        detail: further sentences that explain it.
        remedy: sentences that say what to do.
        snippet: lines of code that belong to the remedy.

    Example:
        notice = Notice("not-converged", "The model has not converged.", remedy="Use more rounds.")
        notice.line == "warning: The model has not converged. Use more rounds."
    """

    code: Code
    sentence: str
    detail: str = ""
    remedy: str = ""
    snippet: tuple[str, ...] = ()

    def __str__(self) -> str:
        sentence = full_stop(self.sentence)
        if not self.explanation:
            return sentence
        return f"{sentence} {self.explanation}"

    @property
    def severity(self) -> Severity:
        """The severity of its code."""
        return SEVERITIES[self.code]

    @property
    def explanation(self) -> str:
        """The detail and the remedy."""
        return " ".join(full_stop(part) for part in (self.detail, self.remedy) if part)

    @property
    def label(self) -> str:
        """The word that outputs put before the notice."""
        return "note" if self.severity == "note" else "warning"

    @property
    def line(self) -> str:
        """The label followed by the text, for a terminal or a log."""
        return f"{self.label}: {self}"

    @property
    def snippet_lines(self) -> list[str]:
        """The snippet, indented for a terminal."""
        return [f"    {line}" for line in self.snippet]

    def reworded(self, reword: Callable[[str], str]) -> "Notice":
        """Return the notice with `reword` applied to its texts, for example to replace CLI flags in a notebook."""
        return replace(self, sentence=reword(self.sentence), detail=reword(self.detail), remedy=reword(self.remedy))

    def to_json(self) -> dict[str, Any]:
        """Return the notice as an entry of the JSON field `notices`."""
        return asdict(self) | {"severity": self.severity, "snippet": list(self.snippet)}


def without_repeats(notices: Iterable[Notice]) -> tuple[Notice, ...]:
    """Return the notices in order, without any that repeats the text of an earlier notice."""
    by_text: dict[str, Notice] = {}
    for notice in notices:
        by_text.setdefault(str(notice), notice)
    return tuple(by_text.values())


def list_warning_texts(notices: Iterable[Notice]) -> list[str]:
    """Return the texts of the warnings and dangers, for the JSON field `warnings`."""
    return [str(notice) for notice in notices if notice.severity != "note"]
