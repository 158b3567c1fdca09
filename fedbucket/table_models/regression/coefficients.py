"""The coefficient table and survival curves of a regression, in the form that a study's summary stores."""

from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, model_validator

from fedbucket.learners.results.rows import Rows
from fedbucket.protocol.absences import MissingSites
from fedbucket.protocol.documents import Document
from fedbucket.protocol.notices import Notice
from fedbucket.wording import capitalize_first

Ratio = Literal["odds ratio", "rate ratio", "hazard ratio"]
WARNING = "Warning: "  # starts a note that repeats a notice
WEIGHTED_ROWS = Notice(
    "biased-method",
    "This study uses the private method of version 1, which weights rows by their inputs.",
    "Unless the model is exactly right, its estimates differ from those of the pooled rows, and its intervals often "
    "miss these.",
    "Run a new study, which gets today's method.",
)
# The reasons for which an estimate is wrong or arbitrary, and not merely imprecise.
OTHER_UNIT = (
    "a site seems to use another unit, as the sites' values differ eightfold. That site declares a `factor`. If the "
    "units are the same, set `same_unit = true` for the column. Then repeat the study"
)
NOT_ADJUSTED = (
    "it is related to an input that a site seems to have in another unit, and so is not adjusted for that input. "
    "Repeat the study once that site has declared a `factor`"
)
INSEPARABLE = "it cannot be separated from site or from other inputs, as when it is constant within sites"
SEPARATING = (
    "it grows without limit, as when its level or the reference level has no events, or only events. Merge rare "
    "levels, or choose another reference level. If the input is only very strong, use more rounds"
)
_MAX_NAMES = 8  # the maximum number of terms or columns that a sentence lists


class Coefficient(Document):
    """One term's coefficient, per unit of its column.

    Attributes:
        estimate: None if `withheld` says that it is wrong or arbitrary, as when a site seems to use another unit.
        low, high: the 95 % interval. Like the standard error and the p-value, they are None if `withheld` is set.
        ratio, ratio_low, ratio_high: the odds, rate or hazard ratio with its interval; None for a term without a ratio.
        withheld: why the term has no interval.
        applies_at: for the main effect of an input with an interaction, the other inputs' values, such as "age = 0".
    """

    term: str
    estimate: float | None
    standard_error: float | None
    low: float | None
    high: float | None
    p_value: float | None
    ratio: float | None
    ratio_low: float | None
    ratio_high: float | None
    withheld: str | None = None
    applies_at: str | None = Field(default=None, exclude_if=lambda condition: condition is None)

    @model_validator(mode="before")
    @classmethod
    def _withhold_wrong_estimate(cls, fields: Any) -> Any:
        if isinstance(fields, dict) and fields.get("withheld") in (OTHER_UNIT, NOT_ADJUSTED, INSEPARABLE, SEPARATING):
            return fields | {"estimate": None, "ratio": None}
        return fields


class CurvePoint(Document):
    """One point of a group's survival curve, with its pointwise 95 % interval."""

    group: str
    time: float
    survival: float
    low: float
    high: float
    at_risk: float


class SiteEstimate(Document):
    """One site's local-only coefficient for the main input, such as the log odds ratio per unit of that input."""

    site: str
    term: str
    rows: int | None
    estimate: float | None = None
    standard_error: float | None = None
    problem: str | None = None


def _as_rows(records: tuple[Any, ...]) -> Rows[Any]:
    """Return the records as a tuple that also has the method `frame`, which gives a pandas data frame."""
    return Rows(records)


class Estimates(Document):
    """The results of a regression.

    Attributes:
        problem: why there are no coefficients.
        withheld: why no coefficient has a standard error and an interval.
        rows: the number of rows used. With differential privacy, this count and `cases` include noise. It is None if
            the rows were counted at only some of the fit's sites.
        cases: the number of events or positive cases in those rows, or the sum of a count outcome; None if unknown,
            or if a site was missing when they were counted.
        grouped_by: the category whose levels have separate survival curves, if there is one.
        log_likelihood, deviance, aic, dispersion: goodness-of-fit statistics, for a fit without noise (see `Goodness`).
        spreads: for each numeric input, the typical distance of its values from their centre.
        curve_rows: the number of rows in each survival curve's group.
        doubtful_ends: by group, the last time of a curve whose follow-up seems to end before that time.
        by_site: with `table.per_site`, each site's own estimates.
        missing: the sites whose rows are in neither the coefficients nor `rows`.
        missing_from_curves: the sites whose rows are in neither the curves nor `curve_rows`.
    """

    model: str
    ratio: Ratio | None
    rows: int | None
    cases: int | None
    problem: str | None
    withheld: str | None
    coefficients: Annotated[tuple[Coefficient, ...], AfterValidator(_as_rows)]
    grouped_by: str | None
    curves: Annotated[tuple[CurvePoint, ...], AfterValidator(_as_rows)]
    notes: tuple[str, ...]
    log_likelihood: float | None = None
    deviance: float | None = None
    aic: float | None = None
    dispersion: float | None = None
    spreads: dict[str, float] = {}  # noqa: RUF012 - pydantic copies it
    curve_rows: dict[str, float] = {}  # noqa: RUF012
    doubtful_ends: dict[str, float] = Field(default={}, exclude_if=lambda ends: not ends)
    by_site: tuple[SiteEstimate, ...] = ()
    missing: MissingSites | None = Field(default=None, exclude_if=lambda missing: missing is None)
    missing_from_curves: MissingSites | None = Field(default=None, exclude_if=lambda missing: missing is None)

    def split_notes(self) -> tuple[tuple[str, ...], list[Notice]]:
        """Split the notes into remarks and warnings. Before 0.4.0, summaries stored warnings only as notes."""
        remarks = []
        warnings = []
        for note in self.notes:
            if note.startswith(WARNING):
                text = capitalize_first(note.removeprefix(WARNING))
                warnings.append(Notice("recorded", text))
            else:
                remarks.append(note)
        return tuple(remarks), warnings


def format_first_names(names: list[str]) -> str:
    """Return the first few names, and how many more there are."""
    text = ", ".join(names[:_MAX_NAMES])
    if len(names) > _MAX_NAMES:
        text += f" and {len(names) - _MAX_NAMES} more"
    return text
