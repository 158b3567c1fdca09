"""Errors for formulas, splines and weights, which fedbucket does not support. Each suggests an alternative."""

import re
from collections.abc import Collection

from fedbucket.protocol.errors import RequestError
from fedbucket.tables.formats.normalising import match_name

NO_FORMULA = (
    "formulas are not supported: name the outcome with --target and the columns with --input. "
    "With --model glm, --interaction adds a product and --reference makes a category"
)
NO_SPLINES = (
    "splines and polynomials are not supported as terms: --model additive fits a smooth curve to every number, "
    "and --model glm takes log(COLUMN) in --input"
)
NO_WEIGHTS = (
    "row weights are not supported: for a time or size at risk use --exposure, "
    "and for several rows of one person use --person"
)
NO_OFFSET = "an offset is given as the column of the time or size at risk, without a logarithm: use --exposure"
_SPLINE_CALL = r"\b(s|bs|ns|cr|cc|te|rcs|p?splines?|poly)\("  # as in "bs(age)"
_POWER = r"(\^|\*\*) ?\d"  # as in "age^2" or "age ** 2"
_SPLINE = re.compile(f"{_SPLINE_CALL}|{_POWER}")
_FORMULA_OPERATOR = r"[~+*]"  # as in "y ~ age + sex"
_FORMULA_CALL = r"\b(C|I|factor)\("  # as in "factor(stage)"
_FORMULA = re.compile(f"{_FORMULA_OPERATOR}|{_FORMULA_CALL}")


def require_no_formula(field: str, text: str, names: Collection[str]) -> None:
    """Raise RequestError for `field` if `text` looks like a formula or a spline, and is not a column's name."""
    is_column = match_name(text, names) in names  # ignores case and punctuation
    if is_column:
        return
    if _SPLINE.search(text) and "~" not in text:  # with "~", the text is a whole formula
        raise RequestError(field, f"{text!r} is no column, and {NO_SPLINES}")
    if _FORMULA.search(text):
        raise RequestError(field, f"{text!r} is no column, and {NO_FORMULA}")
