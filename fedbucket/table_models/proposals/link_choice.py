"""Choose the link of a private model of a number when no rows are at hand: from a dictionary, or an earlier study.

Differential privacy clips large residuals, and only the log link corrects the total afterwards. Without it, a cost that
is mostly 0 is predicted as about 0. A symmetric target loses little under the log link, so every amount gets it.
"""

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import Numeric, Table

_REFUND_LIMIT = 0.05  # a negative limit within this share of the upper limit may only allow for refunds


def choose_link(target: str, minimum: float | None, maximum: float | None) -> str:
    """Return the link for a target with these limits; raises RequestError if they leave the choice open."""
    if minimum is None:
        doubt = f"{target!r} has no lower limit"
    elif minimum >= 0:
        return "log"
    elif maximum is not None and -minimum < _REFUND_LIMIT * maximum:
        doubt = f"{target!r} may be an amount with a few refunds"
    else:
        return "identity"
    advice = "Choose log for an amount such as a cost or a count, and identity for a number that is often negative"
    raise RequestError("link", f"is missing: {doubt}. {advice}")


def derive_link(schema: Table, target: str, *, was_private: bool) -> str:
    """Return the link for a numeric target among an earlier study's columns; raises RequestError.

    Args:
        was_private: whether the earlier study has differential privacy. Otherwise it needed no log link.
    """
    has_same_target = schema.model == "additive" and schema.target == target
    if has_same_target and (was_private or schema.has_log_link):
        return schema.link
    return choose_link(target, *_find_limits(schema, target))


def _find_limits(schema: Table, name: str) -> tuple[float | None, float | None]:
    """Return the narrowest limits that a schema states for a numeric column."""
    column = schema.columns.get(name)
    if not isinstance(column, Numeric):
        return None, None
    limits = [pair for pair in (column.plausible, column.range) if pair is not None]
    minima = [low for low, _ in limits]
    if name in schema.non_negative or (name == schema.target and schema.never_negative):
        minima.append(0.0)
    return max(minima, default=None), min((high for _, high in limits), default=None)
