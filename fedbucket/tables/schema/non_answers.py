"""Recognise a label that, as a whole, says that there is no value."""

import re
from functools import lru_cache

from fedbucket.tables.formats.normalising import fold_text

# Labels that say only that a value is missing, and labels of an answer that is no value of a number or an outcome.
_MISSING = r"missing( value| data)?|not (recorded|available|collected|documented)|no (data|information)|n/?a"
_NO_ANSWER = (
    r"unknown|not (known|applicable|asked|done|measured|stated|reported|assessed)|(don'?t|do not) know|refused"
    r"|declined( to answer)?|no answer|prefer not to (say|answer)"
)
NO_VALUE = f"{_MISSING}|{_NO_ANSWER}"


@lru_cache(1024)  # many columns share their labels
def means_missing(label: str) -> bool:
    """Return whether a level's label says only that the value is missing."""
    return re.fullmatch(_MISSING, fold_text(label)) is not None


def means_no_value(label: str) -> bool:
    """Return whether a level's label says that the value is missing, unknown or refused."""
    return re.fullmatch(NO_VALUE, fold_text(label)) is not None
