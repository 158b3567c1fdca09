"""Budgets and costs in words."""

import math

from fedbucket.client.ledger.shares import share_of_epsilon
from fedbucket.learners.results.rounding import format_percent
from fedbucket.protocol.privacy.promise import TotalEpsilon
from fedbucket.protocol.privacy.rounding import format_spent, round_epsilon
from fedbucket.protocol.settings import Budget, Guarantee
from fedbucket.protocol.settings.tables.model_entry import MODEL_EPSILON
from fedbucket.protocol.settings.tables.models import STATISTICS_EPSILON, VALIDATION_EPSILON
from fedbucket.wording import format_compact

_TYPICAL_EPSILONS = {"model": MODEL_EPSILON, "validation": VALIDATION_EPSILON, "baseline table": STATISTICS_EPSILON}
_TYPICAL_DELTA = 1e-5
_UNITS = {"example": "row", "person": "person", "client": "site"}


def format_left(committed_share: float) -> str:
    """Return the share of a budget that is left, as a whole percentage."""
    return format_percent(max(0.0, 1 - committed_share))


def format_epsilon(epsilon: float | str, terms: Budget | Guarantee, *, has_rows: bool = True) -> str:
    """Return an ε with its unit and δ.

    The unit is "row", "person" or "site". `table.noun` is not used, because the coordinator chooses it freely.

    Args:
        has_rows: False for a task or a script, whose unit is an "example", which may consist of several rows.

    Example:
        format_epsilon(2.0, guarantee) == "ε = 2 per person, δ = 1e-5"
    """
    value = epsilon if isinstance(epsilon, str) else format_compact(epsilon)
    adjacency = " (replace-one)" if terms.adjacency == "replace-one" else ""
    unit = "example" if terms.unit == "example" and not has_rows else _UNITS[terms.unit]
    return f"ε = {value} per {unit}{adjacency}, δ = {format_compact(terms.delta)}"


def describe_total_epsilon(total: TotalEpsilon, guarantee: Guarantee, *, has_rows: bool = True) -> str:
    """Return a study's cost with its unit and δ, and with the larger ε that holds if secure aggregation fails."""
    terms = guarantee.model_copy(update={"delta": total.delta})
    text = format_epsilon(round_epsilon(total.epsilon), terms, has_rows=has_rows)
    if total.if_masks_fail is None:
        return text
    return f"{text} (ε = {format_spent(total.if_masks_fail)} if secure aggregation fails)"


def describe_typical_studies(budget: Budget, committed_share: float = 0.0) -> str:
    """Return how many studies of each kind a budget, or what is left of it, pays for at their default ε."""
    share_left = max(0.0, 1 - committed_share)
    amounts = []
    for kind, epsilon in _TYPICAL_EPSILONS.items():
        share_per_study = share_of_epsilon(epsilon, _TYPICAL_DELTA, budget)
        # The share is None, or is rounded to 0, only for a budget with an extreme ε.
        num_studies = math.floor(share_left / share_per_study) if share_per_study else 0
        if num_studies:
            noun = kind if num_studies == 1 else f"{kind}s"
            amounts.append(f"{num_studies:,} {noun} (ε = {epsilon:g})")
    subject = "The rest" if committed_share else "The whole budget"
    if not amounts:  # not even the cheapest kind is affordable
        return f"{subject} does not pay for a baseline table at its default ε = {STATISTICS_EPSILON:g}."
    return f"{subject} pays for {', or '.join(amounts)}."
