"""Describe which sites gain from the federated model, and whether their gains are statistically significant.

A site's *gain* is the improvement in one metric over its local-only model. A negative gain is a *loss*. Either
is *significant* if its confidence interval excludes 0. Without an interval, `low` and `high` are None.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean

from fedbucket.learners.results.comparison import BEST_ALONE, ClientResult
from fedbucket.learners.results.scores import Gain
from fedbucket.wording import capitalize_first, count, format_gain, join_first_few

PERSONALIZED_NOTE = (
    "Personalised: the federated model adapted to the site's training rows by `fedbucket client personalize` or, in a "
    "script, `fedbucket.personalize()`. It is not covered by differential privacy."
)


def worst_first(clients: Sequence[ClientResult], metric: str) -> list[ClientResult]:
    """Sort the clients by their gain over their local-only models, smallest first. Unmeasured clients come last."""
    gains = gains_of(clients, metric)
    by_name = sorted(clients, key=lambda entry: entry.client)
    measured = [entry for entry in by_name if entry.client in gains]
    unmeasured = [entry for entry in by_name if entry.client not in gains]
    return sorted(measured, key=lambda entry: gains[entry.client].gain) + unmeasured


def gains_of(clients: Sequence[ClientResult], metric: str) -> dict[str, Gain]:
    """Return the federated model's gain over each site's best local-only model. Unmeasured sites are left out."""
    measured = {entry.client: entry.results[metric].gains for entry in clients if metric in entry.results}
    # Without a comparison with the best of several local-only models, use the plain local-only model ("alone").
    by_client = {client: gains.get(BEST_ALONE, gains.get("alone")) for client, gains in measured.items()}
    return {client: gain for client, gain in by_client.items() if gain is not None}


def _count_significant_losses(losses: Sequence[Gain]) -> int:
    upper_limits = [gain.high for gain in losses if gain.high is not None]
    return sum(1 for high in upper_limits if high < 0)


def _format_significant_count(significant_count: int) -> str:
    """Return a remark such as " (two of them significantly)"."""
    how_many = count(significant_count, singular="of them", plural="of them")
    return f" ({how_many} significantly)"


def describe_worse_off_clients(clients: Sequence[ClientResult], metric: str) -> str:
    """Describe which clients do better with a local-only model, before and after personalisation.

    Returns "" if no local-only models were measured.
    """
    federated_text = _describe_losers(gains_of(clients, metric), metric)
    gains = [entry.personalized_gains[metric] for entry in clients if metric in entry.personalized_gains]
    if not federated_text or not gains:
        return federated_text
    uncapitalized_text = federated_text[0].lower() + federated_text[1:]
    return f"Without personalisation, {uncapitalized_text} {_describe_personalized(clients, gains, metric)}"


def _describe_personalized(clients: Sequence[ClientResult], gains: Sequence[Gain], metric: str) -> str:
    """Return a sentence on the `gains` of the personalised models: how many are losses, and their mean."""
    losses = [gain for gain in gains if gain.gain < 0]
    is_tested = any(loss.high is not None for loss in losses)
    significant_count = _count_significant_losses(losses)
    significance = ""
    if significant_count:
        significance = _format_significant_count(significant_count)
    elif is_tested:
        significance = " (not significantly)"
    if losses:
        sites_do = count(len(losses), "site does", "sites do")
    else:
        sites_do = "no site does"
    if len(gains) == len(clients):
        among = ""
    else:
        among = f" (of {count(len(gains), 'site')})"
    mean_gain = format_gain(metric, Gain(gain=fmean(gain.gain for gain in gains)))
    if any(entry.best_alone_model for entry in clients):
        baseline = "the better local model"
    else:
        baseline = "local-only"
    return (
        f"With personalisation{among}, {sites_do} better local-only{significance}, "
        f"and the unweighted mean gain over {baseline} is {mean_gain}."
    )


def _describe_losers(gains: Mapping[str, Gain], metric: str) -> str:
    """Name the sites whose local-only model is better, and count the sites that gain significantly."""
    if not gains:
        return ""
    lower_limits = [gain.low for gain in gains.values() if gain.low is not None]
    has_intervals = bool(lower_limits)
    if has_intervals:
        winner_count = sum(1 for low in lower_limits if low > 0)
        sites_gain = capitalize_first(count(winner_count, "site gains", "sites gain"))
        conclusion = f"{sites_gain} significantly from the federated model."
    else:
        conclusion = "Significance was not tested."

    losers = [client for client, gain in gains.items() if gain.gain < 0]
    losers.sort(key=lambda client: (gains[client].gain, client))
    if not losers:
        return f"No site does better with its local-only model. {conclusion}"

    significant_count = _count_significant_losses([gains[client] for client in losers])
    if not has_intervals:
        significance = ""
    elif significant_count == len(losers):
        significance = " (significantly)"
    elif significant_count:
        significance = _format_significant_count(significant_count)
    else:
        significance = " (not significantly)"

    labels = []
    for client in losers:
        with_interval = format_gain(metric, gains[client])  # such as "−2.7 (−4.1 to −1.3)"
        without_interval, _, _ = with_interval.partition(" (")
        labels.append(f"{client} ({without_interval})")
    sites_do = capitalize_first(count(len(losers), "site does", "sites do"))
    return f"{sites_do} better with a local-only model{significance}: {join_first_few(labels)}. {conclusion}"
