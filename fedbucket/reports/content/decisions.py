"""Describe which members of a consortium take part in a study. A `Standing` is one member's current decision."""

from collections.abc import Collection, Sequence

from fedbucket.aggregator.diagnostics.inspection import Standing
from fedbucket.wording import join_first_few

_STATES = {"undecided": "has not answered", "expired": "approval expired", "invalid": "sent an invalid decision"}
_LATE_DECISIONS = {"undecided": "none in time", "approved": "approved too late"}
_TOO_LATE = "did not answer, so the study started without it"


def describe_standing(standing: Standing, outsiders: Collection[str] = ()) -> str:
    """Return a client's decision as a phrase. A refusal includes the code of its reason, if it has a specific one."""
    if standing.state == "undecided" and standing.client in outsiders:
        return _TOO_LATE
    has_specific_reason = standing.code not in {None, "declined"}
    if has_specific_reason:
        return f"declined ({standing.code})"
    if standing.rounds is not None:
        return f"approved only up to round {standing.rounds}"
    return _STATES.get(standing.state, standing.state)


def name_own_decision(decision: str, is_outsider: bool) -> str:
    """Return a member's own decision for display. An outsider can no longer decide, and its approval has no effect."""
    return _LATE_DECISIONS.get(decision, decision) if is_outsider else decision


def describe_own_decision(decision: str, is_outsider: bool) -> str:
    """Return a member's own decision, and whether the study has started without it."""
    name = name_own_decision(decision, is_outsider)
    return f"{name}; the study started without you" if is_outsider else name


def list_exceptions(
    decisions: Sequence[Standing], missing: Sequence[str] = (), outsiders: Collection[str] = ()
) -> list[str]:
    """Return a phrase for each group of clients that miss some or all rounds, such as "approval expired: lyon".

    Args:
        missing: the clients whose withdrawal or absence caused the study to be abandoned.
        outsiders: the members that the study has started without.
    """
    groups: dict[str, list[str]] = {}
    for standing in decisions:
        has_round_limit = standing.rounds is not None
        if standing.state != "approved" or has_round_limit:
            groups.setdefault(describe_standing(standing, outsiders), []).append(standing.client)
        elif standing.client in missing:
            groups.setdefault("left or stayed away", []).append(standing.client)
    return [_describe_group(state, clients) for state, clients in groups.items()]


def _describe_group(state: str, clients: Sequence[str]) -> str:
    names = join_first_few(clients, most=8)
    if state == _TOO_LATE:
        return f"started without {names}, which had not answered"
    if state == _STATES["undecided"]:
        return f"no answer from {names}"
    return f"{state}: {names}"
