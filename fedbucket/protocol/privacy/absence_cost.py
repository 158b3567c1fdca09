"""State how many sites may be absent from a round, and what that tolerance costs in noise or in privacy."""

import math

from fedbucket.protocol.masking.numbers import count_honest_clients, secure_aggregation
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings


def describe_absence_cost(settings: FederationSettings) -> str:
    """Return a clause such as "1 of 5 sites may be absent from a round, which costs 15% more noise"."""
    asked = settings.clients_per_round
    absences = asked - settings.round.quorum
    if not absences:
        return "no site may be absent"
    tolerance = f"{absences} of {asked} sites may be absent from a round"
    if not settings.uses_dp:
        return tolerance
    if not settings.shares_noise:
        return f"{tolerance}, which adds no noise"
    # Each site adds 1/h of the needed variance, where h is the fewest honest sites in any sum.
    honest_without_absences = len(settings.client) - secure_aggregation(settings).colluding
    noise_ratio = math.sqrt(honest_without_absences / count_honest_clients(settings))
    return f"{tolerance}, which costs {noise_ratio - 1:.0%} more noise"


def describe_needed_approvals(settings: FederationSettings) -> str:
    """Return a sentence on how many members must approve a study, and so whether one of them can prevent it."""
    members = len(settings.client)
    needed = settings.needed_to_start
    if needed == members:
        return "Every member must approve."
    return f"{needed} of the {members} members must approve, so it can start without one that declines."


def note_full_quorum(settings: FederationSettings) -> list[Notice]:
    """Return a note if a masked study without noise needs all sites, with the setting that tolerates an absence."""
    sites = len(settings.client)
    secure = settings.secure_aggregation
    if secure is None or settings.uses_dp or settings.round.quorum < sites:
        return []
    lower_quorum = sites - 1
    if any(secure.contradictions(sites, lower_quorum)):
        remedy = "Secure aggregation allows no smaller quorum here."
    elif settings.in_consortium:
        remedy = f"To accept that risk and tolerate one absence, use --set round.quorum={lower_quorum}."
    else:
        remedy = f"To accept that risk and tolerate one absence, set round.quorum = {lower_quorum} in federation.toml."
    sentence = f"All {sites} sites must answer each round, so one absent site stalls the study."
    detail = "Without noise, a round that is repeated without one site would reveal that site's update."
    return [Notice("full-quorum", sentence, detail, remedy)]


def warn_of_exposing_absence(settings: FederationSettings) -> list[Notice]:
    """Return a warning if a study without noise lets the parent subtract two sums that differ by one site."""
    sites = len(settings.client)
    relies_on_masks = settings.secure_aggregation is not None and not settings.uses_dp
    if not relies_on_masks or settings.round.quorum == sites or settings.total_rounds < 2:
        return []
    start = "of the same query" if settings.uses_sums else "from the same weights"
    return [
        Notice(
            "absent-site",
            f"Two sums {start}, one of them without a site, reveal that site's exact update.",
            remedy=f"A quorum of {sites} would prevent that, but round.quorum is {settings.round.quorum}.",
        )
    ]
