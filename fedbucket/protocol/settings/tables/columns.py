"""The kinds of column in `[table.columns]`."""

import re
from datetime import UTC, date, datetime
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings.fields import Label, Magnitude, Number, Text, absent_unless_used

_LONGEST_FORMAT = 100  # characters


def _check_date_format(date_format: str) -> str:
    """Reject a date format that cannot parse its own output. Otherwise, the error would appear later, at a site."""
    try:
        if len(date_format) > _LONGEST_FORMAT:
            raise ValueError("too long")
        if date_format != "excel":  # this special format stands for Excel's day numbers
            example = datetime(2001, 12, 31, tzinfo=UTC).strftime(date_format)
            datetime.strptime(example, date_format)
    except ValueError, re.error:
        raise ValueError('expected a date format such as "%d.%m.%Y", with each directive once') from None
    return date_format


MissingCodes = Annotated[tuple[Text, ...], Field(exclude_if=lambda codes: not codes)]
RealValues = MissingCodes
LevelLabels = Annotated[dict[Text, Label], Field(exclude_if=lambda labels: not labels)]


class Numeric(Document):
    """A column of numbers."""

    kind: Literal["numeric"]
    label: Label | None = Field(None, exclude_if=absent_unless_used)
    """The column's name in results."""
    range: tuple[Number, Number] | None = Field(None, exclude_if=absent_unless_used)
    """The minimum and maximum, to which values are clipped. The additive model learns an omitted range."""
    missing: Number | Literal["column"] | None = None
    """How a missing value is encoded: as a number, or "column" for its own indicator; None for the range's middle."""
    unit: Text | None = Field(None, exclude_if=absent_unless_used)
    """The agreed unit, which results show, and which `check` prints beside a site's quartiles."""
    same_unit: bool = Field(default=False, exclude_if=lambda is_confirmed: not is_confirmed)
    """Whether all sites are confirmed to use one unit, so that an eightfold difference between their values is real."""
    plausible: tuple[Number, Number] | None = Field(None, exclude_if=absent_unless_used)
    """Where most values are expected. `check` fails if most lie outside. It also admits labelled numbers."""
    centre: Number | None = Field(None, exclude_if=absent_unless_used)
    """A typical value. If `centre` and `scale` are set, a private regression spends no budget on estimating them."""
    scale: Magnitude | None = Field(None, exclude_if=absent_unless_used)
    """A typical distance from the centre."""
    duration: Literal["days"] | None = Field(None, exclude_if=absent_unless_used)
    """The unit for a column stored as a duration in the file. None keeps Parquet's own unit, such as microseconds."""
    missing_codes: MissingCodes = ()
    """Values that stand for a missing one at every site, such as "-99"."""
    real_values: RealValues = ()
    """Values that look like such codes, but are confirmed to be real. That changes only warnings."""
    level_labels: LevelLabels = Field({})
    """The labels of some values, such as { 0 = "none" }. A file may have them instead of those numbers."""


class Category(Document):
    """A categorical column, of strings or numeric codes."""

    kind: Literal["category"]
    label: Label | None = Field(None, exclude_if=absent_unless_used)
    """The column's name in results."""
    levels: Annotated[tuple[str, ...], Field(min_length=1)]
    """The known categories. All other values share one extra category, as do empty cells unless "" is listed."""
    reference: str | None = Field(None, exclude_if=absent_unless_used)
    """The level with which a regression compares the others; None for the first. For a target, the class coded 0."""
    exact_codes: bool = Field(default=False, exclude_if=lambda is_exact: not is_exact)
    """Whether codes that look like equal numbers stay distinct, such as 250.1 and 250.10, or 1 and 1,000."""
    missing_codes: MissingCodes = ()
    """Values that count as an empty cell at every site, such as "9"."""
    level_labels: LevelLabels = Field({})
    """What the levels mean, such as { 2 = "female" }. Results show the labels, and a file may have them for codes."""

    def describe_level(self, level: str) -> str:
        """Return a level, followed by its label if it has one: "2 (female)"."""
        return f"{level} ({self.level_labels[level]})" if level in self.level_labels else level


class Date(Document):
    """A column of dates."""

    kind: Literal["date"]
    label: Label | None = Field(None, exclude_if=absent_unless_used)
    """The column's name in results."""
    range: tuple[date, date] | None = Field(None, exclude_if=absent_unless_used)
    """The first and last date, to which values are clipped. The additive model learns an omitted range."""
    format: Annotated[Text, AfterValidator(_check_date_format)] | None = None
    """How the dates are written, as in Python: "%d.%m.%Y"; None is 2026-12-31, with or without a time."""
    missing: Literal["column"] | None = None
    """With "column", a missing date gets its own indicator; None encodes it as the middle of the range."""
    missing_codes: MissingCodes = ()
    """Values that stand for a missing date at every site, such as "1900-01-01"."""
    real_values: RealValues = ()
    """Values that look like such codes, but are confirmed to be real. That changes only warnings."""


Column = Annotated[Numeric | Category | Date, Field(discriminator="kind")]


def without_labels(column: Numeric | Category | Date) -> Numeric | Category | Date:
    """Return a column without its label and its unit, which no computation reads."""
    if isinstance(column, Numeric):
        return column.model_copy(update={"label": None, "unit": None})
    return column.model_copy(update={"label": None})
