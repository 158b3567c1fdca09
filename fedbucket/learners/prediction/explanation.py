"""What each input adds to one row's prediction, for a model that is a sum of terms."""

from collections.abc import Mapping
from typing import Literal, NamedTuple


class Explanation(NamedTuple):
    """The terms of one prediction. With the intercept, they add up to it on their scale.

    Attributes:
        scale: what they change. Except for "value", they are logarithms of factors. With two classes, "odds" are those
            of `TableModel.outcome_class`.
        compared_with: the value of an input at which its term is 0, as a phrase.
        terms: by the columns that a term reads, its effect: one number, or one for each of more than two classes.
            Site effects read no column.
    """

    scale: Literal["odds", "hazard", "rate", "value"]
    compared_with: str
    terms: Mapping[tuple[str, ...], tuple[float, ...]]
