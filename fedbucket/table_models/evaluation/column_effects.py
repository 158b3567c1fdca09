"""The effects of columns, pairs of columns and sites on a model's scores, in the form that a study's summary stores."""

from typing import Literal, Self

from pydantic import model_validator

from fedbucket.protocol.documents import Document

_Points = tuple[str, ...] | tuple[float, ...]  # the levels of a category, or values of a number or date


class Effect(Document):
    """What one column adds to the model's scores.

    Attributes:
        importance: the standard deviation of the effect over the training rows.
        at: the input values at which the effect is given: a category's levels, or the knots of a piecewise linear
            curve. Dates are ordinal days.
        values: `values[i][k]` is the effect of `at[i]` on score k. With two classes, the only score is the log-odds of
            the second class. With more, each class has its logit. For a numeric target, the score is the target, or
            its logarithm under the log link.
        otherwise: the effect of a missing number, or of an unlisted category. It is None if the schema replaces missing
            numbers by a fixed value, or if the fit found no unlisted categories.
    """

    column: str
    kind: Literal["numeric", "date", "category"]
    importance: float
    at: _Points
    values: tuple[tuple[float, ...], ...]
    otherwise: tuple[float, ...] | None


class PairEffect(Document):
    """What two columns add to the score together, beyond their own effects.

    Attributes:
        importance: the standard deviation of the effect, if the columns were independent.
        at: for each column, its most frequent levels, or evenly spaced quantiles (dates in ordinal days).
        values: `values[i][j]` is the effect at point i of the first column and point j of the second.
    """

    columns: tuple[str, str]
    importance: float
    at: tuple[_Points, _Points]
    values: tuple[tuple[float, ...], ...]

    @model_validator(mode="after")
    def _check_shape(self) -> Self:
        rows, columns = map(len, self.at)
        are_rows_complete = all(len(row) == columns for row in self.values)
        is_full_grid = len(self.values) == rows and are_rows_complete
        if not rows or not columns or not is_full_grid:
            raise ValueError("expected one value for each combination of points")
        return self


class SiteEffect(Document):
    """What a site adds to each score, compared with the average site."""

    site: str
    values: tuple[float, ...]
