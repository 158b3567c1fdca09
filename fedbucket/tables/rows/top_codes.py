"""Read a *top code* such as "90 or older", or a bottom code such as "under 1", as its limit, like `>89` and `<0.6`."""

import math
import re

from fedbucket.tables.formats.normalising import fold_text
from fedbucket.tables.formats.value_labels import may_mean_no_answer
from fedbucket.tables.rows.labelled_numbers import ABOVE, BELOW, read_stated_amount

_AMOUNT = r"(?P<amount>[$€£]?-?(?>\d+(?:[.,]\d+)*)|[^\W\d]++)"
_UNIT = r"(?: ?(?:%|[^\W\d][\w/.]*+)){0,3}"  # such as "years of age" or "ml/min"
_BEYOND = f"(?:{ABOVE}|{BELOW})"
_OPEN_AFTER = rf"(?: ?\+| ?plus| (?:or|and|&|oder|und|ou|et|o|y) {_BEYOND}\b)"
_OPEN_BEFORE = rf"(?:{_BEYOND}(?: than| als| de)?(?: or equal to)? |at least |at most |up to |(?:[<>]=?|[≤≥]) ?)"
_FORMS = (
    re.compile(rf"(?:aged? )?{_AMOUNT}{_UNIT}{_OPEN_AFTER}{_UNIT}"),
    re.compile(rf"(?:aged? )?{_OPEN_BEFORE}(?:age )?{_AMOUNT}{_UNIT}"),
)
_MULTIPLE = re.compile(r"(?<![^\W\d])(?:[km]|bn|mio|mil|mille|[mb]illi?on\w*|hundreds?|thousands?|tausend|lakhs?)\b")
_BOTTOM = re.compile(rf"\b(?:{BELOW}|at most|up to)\b|[<≤]")
_SHORT_TIME = re.compile(r"(?:month|week|day|hour|minute)s\b")
_LONGEST = 60  # characters


def read_top_code(cell: str, thousands: str = ",") -> float:
    """Return the limit that a whole cell states, as 90 for "90+" and for "over 90 years"; otherwise NaN.

    Args:
        thousands: the mark that groups digits.
    """
    if len(cell) > _LONGEST:
        return math.nan
    text = fold_text(cell)
    match = next(filter(None, (form.fullmatch(text) for form in _FORMS)), None)
    if match is None or may_mean_no_answer(text) or _MULTIPLE.search(text):
        return math.nan
    if _BOTTOM.search(text) and _SHORT_TIME.search(text):  # "under 6 months" may stand among ages in years
        return math.nan
    return read_stated_amount(match["amount"], thousands=thousands)


def is_top_code(cell: str) -> bool:
    """Return whether a cell states an open end."""
    return not math.isnan(read_top_code(cell))
