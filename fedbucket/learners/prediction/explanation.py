"""The contribution of each input to one row's prediction, for a model that is a sum of terms."""

from collections.abc import Mapping
from typing import Literal, NamedTuple


class Explanation(NamedTuple):
    """The terms of one prediction. The terms and the intercept add up to the row's score.

    Attributes:
        scale: the quantity that the terms change. For "value", the score is the prediction itself. Otherwise it is the
            logarithm of the odds, hazard or rate. With two classes, "odds" refers to `TableModel.outcome_class`.
        compared_with: a phrase that describes the baseline: the value of an input at which its term is 0.
        terms: each term's effect, keyed by the columns that it reads. The site effect has the empty key. An effect is
            one number or, with more than two classes, one number per class.
    """

    scale: Literal["odds", "hazard", "rate", "value"]
    compared_with: str
    terms: Mapping[tuple[str, ...], tuple[float, ...]]
