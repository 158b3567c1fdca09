"""The ε that a federation guarantees, as every party prints it.

With secure aggregation, each client may add only a share of the noise. A second, larger ε then states the guarantee
that remains if secure aggregation fails. μ is the privacy cost in Gaussian differential privacy (GDP).
"""

import math
import re
from typing import NamedTuple

from fedbucket.protocol.masking.numbers import count_honest_clients
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu, if_masks_fail, release_multiplier
from fedbucket.protocol.settings import FederationSettings, Guarantee
from fedbucket.protocol.settings.sampling import find_sampled_privacy


class TotalEpsilon(NamedTuple):
    """A client's privacy cost for all rounds of a study, at one δ. `if_masks_fail` is None unless noise is shared."""

    epsilon: float
    if_masks_fail: float | None
    delta: float


def format_promised_epsilon(settings: FederationSettings) -> str | None:
    """Return the ε of all rounds, and the ε if secure aggregation fails, as text; None for a federation without DP."""
    guarantee = settings.guarantee
    if guarantee is None:
        return None
    fallback_clause = if_masks_fail(epsilon_if_masks_fail(settings), guarantee.in_words)
    return f"ε = {guarantee.epsilon:g} ({guarantee.in_words}){fallback_clause}"


def omit_repeated_unit(statement: str) -> str:
    """Shorten a stored statement for display: the second ε needs no unit and δ if they are those of the first."""
    repeated = r"(?P<unit> \(unit: [^)]+\))(?P<fallback>; if secure aggregation fails, ε = \S+)(?P=unit)"
    return re.sub(repeated, r"\g<unit>\g<fallback>", statement)


def epsilon_if_masks_fail(settings: FederationSettings) -> float | None:
    """Return the ε of all rounds under only the client's own share of the noise; None if no noise is shared.

    The shares of h honest clients together have the noise multiplier z, so a single share has z/√h. A release with the
    multiplier z costs μ = 1/z, and the μ² of all releases add up. The noise of a metric is never shared.
    """
    guarantee = settings.guarantee
    if guarantee is None or not settings.shares_noise:
        return None
    sampled = find_sampled_privacy(settings)
    if sampled is not None:  # each round samples the rows; the settings then store this ε
        return sampled.epsilon_if_masks_fail

    mu = gaussian_mu(guarantee.epsilon, guarantee.delta)
    if settings.uses_sums:
        # The rounds of such a study differ in z. Dividing each z by √h multiplies the total μ = √(Σ 1/z²) by √h.
        return gaussian_epsilon(math.sqrt(count_honest_clients(settings)) * mu, guarantee.delta)

    metric_multiplier = settings.metrics.noise_multiplier
    multiplier = release_multiplier(mu, settings.rounds, metric_multiplier)
    mu_squared_per_round = count_honest_clients(settings) / multiplier**2
    if metric_multiplier:
        mu_squared_per_round += 1 / metric_multiplier**2
    return gaussian_epsilon(math.sqrt(settings.rounds * mu_squared_per_round), guarantee.delta)


def can_cost_both_totals(settings: FederationSettings) -> bool:
    """Return whether one row of a private study can be in both the training sums and the evaluation sums.

    Such a row bears the privacy cost of training plus the cost of evaluation, instead of only the larger of the two.
    This is possible only under the rules that predate `table.holdout = "secret"`, for a row that is added, or gets its
    outcome, during the study. It happens in two cases:
    - With `table.method` 2, the fitting rounds also count the unusable rows, such as those without an outcome, at the
      full cost of a training row. Such a row may later become usable and be held out.
    - The number of identical rows decides whether a row is held out, so a change of the file can move a row.
    """
    table = settings.table
    if not settings.uses_dp or table is None:
        return False
    if not table.uses_sums or table.holdout == "secret":
        return False
    is_evaluated = table.holds_out_rows and not table.entry.is_report  # a report publishes figures, not a model
    if not is_evaluated:
        return False
    counts_unusable_rows = table.method > 1
    return counts_unusable_rows or table.divides_identical_rows


def epsilon_of_both_totals(guarantee: Guarantee) -> float:
    """Return the ε of a unit that is used for both training and evaluation. Each is μ-GDP, so both are √2·μ-GDP."""
    return gaussian_epsilon(math.sqrt(2) * gaussian_mu(guarantee.epsilon, guarantee.delta), guarantee.delta)


def state_total_epsilon(settings: FederationSettings) -> TotalEpsilon | None:
    """Return a study's privacy cost at its own δ; None without DP.

    Under an outdated hold-out rule, the costs of training and evaluation are both counted (`can_cost_both_totals`).
    """
    guarantee = settings.guarantee
    if guarantee is None:
        return None
    if can_cost_both_totals(settings):
        guarantee = guarantee.model_copy(update={"epsilon": epsilon_of_both_totals(guarantee)})
    # `settings.guarantee` comes from the field `privacy`, so this copy of the settings has any raised ε.
    fallback_epsilon = epsilon_if_masks_fail(settings.model_copy(update={"privacy": guarantee}))
    return TotalEpsilon(guarantee.epsilon, fallback_epsilon, guarantee.delta)
