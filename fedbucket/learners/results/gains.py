"""Which clients gain from federation, and whether significantly."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean

from fedbucket.learners.results.comparison import BEST_ALONE, ClientResult
from fedbucket.learners.results.scores import Gain
from fedbucket.wording import count, gained, sentence, some

PERSONALIZED_NOTE = (
    "Personalised: the federated model adapted to the client's training rows by `fedbucket client personalize`. "
    "It is not covered by differential privacy."
)


def worst_first(clients: Sequence[ClientResult], metric: str) -> list[ClientResult]:
    """Sort the clients by their gain over their local-only models, smallest first."""
    gains = gains_of(clients, metric)
    return sorted(clients, key=lambda each: (each.client not in gains, _least(gains, each.client), each.client))


def gains_of(clients: Sequence[ClientResult], metric: str) -> dict[str, Gain]:
    """Return each client's gain of the federated model over its better local model, where both were measured."""
    measured = {each.client: each.results[metric].gains for each in clients if metric in each.results}
    by_client = {client: gains.get(BEST_ALONE, gains.get("alone")) for client, gains in measured.items()}
    return {client: gain for client, gain in by_client.items() if gain is not None}


def _least(gains: Mapping[str, Gain], client: str) -> float:
    return gains[client].gain if client in gains else 0.0


def who_loses(clients: Sequence[ClientResult], metric: str) -> str:
    """Return who does better local-only, without and with personalisation; empty without local-only models."""
    federated = _describe_losers(gains_of(clients, metric), metric)
    gains = [each.personalized_gains[metric] for each in clients if metric in each.personalized_gains]
    if not federated or not gains:
        return federated
    losers = [gain for gain in gains if gain.gain < 0]
    is_tested = any(gain.high is not None for gain in losers)
    significant = sum(1 for gain in losers if gain.high is not None and gain.high < 0)
    chance = ""
    if is_tested:
        chance = f" ({count(significant, 'of them', 'of them') if significant else 'not'} significantly)"
    if losers:
        who = count(len(losers), "client does", "clients do")
    else:
        who = "no client does"
    if len(gains) == len(clients):
        among = ""
    else:
        among = f" (of {count(len(gains), 'client')})"
    mean = gained(metric, Gain(gain=fmean(gain.gain for gain in gains)))
    if any(each.best_alone_model for each in clients):
        local = "the better local model"
    else:
        local = "local-only"
    return (
        f"Without personalisation, {federated[0].lower()}{federated[1:]} "
        f"With personalisation{among}, {who} better local-only{chance}, "
        f"and the unweighted mean gain over {local} is {mean}."
    )


def _describe_losers(gains: Mapping[str, Gain], metric: str) -> str:
    if not gains:
        return ""
    winners = sum(1 for gain in gains.values() if gain.low is not None and gain.low > 0)
    won = f"{sentence(count(winners, 'client gains', 'clients gain'))} significantly from federation."
    has_intervals = any(gain.low is not None for gain in gains.values())
    won = won if has_intervals else "Significance was not tested."
    losers = [client for _, client in sorted((gain.gain, client) for client, gain in gains.items() if gain.gain < 0)]
    if not losers:
        return f"No client does better with its local-only model. {won}"
    significant = sum(1 for client in losers if (high := gains[client].high) is not None and high < 0)
    if significant:
        chance = f"{count(significant, 'of them', 'of them')} significantly"
    else:
        chance = "not significantly"
    chance = "significantly" if significant == len(losers) else chance
    named = some([f"{client} ({gained(metric, gains[client]).partition(' (')[0]})" for client in losers])
    who = sentence(count(len(losers), "client does", "clients do"))
    significance = f" ({chance})" if has_intervals else ""
    return f"{who} better with a local-only model{significance}: {named}. {won}"
