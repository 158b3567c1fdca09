"""Find the private federations that also shared metrics without noise. The ledger's ε does not cover these metrics."""

from collections.abc import Iterable, Sequence

from fedbucket.client.ledger.chain import Chain
from fedbucket.client.ledger.entries import Entries, ReleaseHeader
from fedbucket.client.ledger.releases import list_newest_headers
from fedbucket.protocol import keys
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store, exists


def list_open_metrics(state: Store, chain: Chain) -> list[str]:
    """Return the names of the charged federations that shared metrics without noise.

    The copies of their settings in `state` show this. If any copy is missing, the newest releases are checked too.
    """
    federations = {charge.federation for charge in chain.charges.values()}
    with_copy = {name for name in federations if exists(state, str(keys.Settings(name)))}
    names = {name for name in with_copy if shares_open_metrics(read_settings(state, name))}
    without_copy = federations - with_copy
    if without_copy:
        names |= select_open_metrics(chain, list_newest_headers(state, Entries(state)))
    return sorted(names)


def select_open_metrics(chain: Chain, releases: Iterable[ReleaseHeader]) -> set[str]:
    """Return the federations of those releases whose metrics the ledger has not charged."""
    names = set()
    for header in releases:
        if not header.entry:  # the release names no ledger entry
            continue
        charge = chain.charges.get(header.entry)
        # A charge has one event for the update's noise, and a second if a metric is noised too. With only one event,
        # any metrics in the release were therefore sent without noise.
        if charge is not None and len(charge.events) == 1 and header.has_metrics:
            names.add(charge.federation)
    return names


def describe_open_metrics(names: Sequence[str]) -> str | None:
    """Return the caveat that ε does not cover the metrics of these federations; None if there are none."""
    if names:
        return f"no ε covers the metrics that {', '.join(names)} shared without noise"
    return None


def shares_open_metrics(settings: FederationSettings) -> bool:
    """Return whether a federation's updates may carry metrics without noise."""
    # "open" means without noise. A study whose sites upload sums over their rows attaches no metrics to them.
    return settings.metrics.share == "open" and not settings.uses_sums
