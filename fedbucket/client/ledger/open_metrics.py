"""The private federations that also shared metrics without noise. Their charges do not cover those."""

from collections.abc import Iterable, Sequence

from fedbucket.client.ledger.chain import Chain
from fedbucket.client.ledger.entries import Entries, ReleaseHeader
from fedbucket.client.ledger.releases import list_newest_headers
from fedbucket.protocol import keys
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store, exists


def list_open_metrics(state: Store, chain: Chain) -> list[str]:
    """Return their names: by the copy of a study's settings, or else by a federation's newest release."""
    charged = {charge.federation for charge in chain.charges.values()}
    copied = {name for name in charged if exists(state, str(keys.Settings(name)))}
    names = {name for name in copied if shares_open_metrics(read_settings(state, name))}
    if charged - copied:
        names |= select_open_metrics(chain, list_newest_headers(state, Entries(state)))
    return sorted(names)


def select_open_metrics(chain: Chain, releases: Iterable[ReleaseHeader]) -> set[str]:
    """Return the federations of those releases whose metrics the ledger has not charged."""
    names = set()
    for header in releases:
        charge = chain.charges.get(header.entry or "")
        # A noised metric is charged as a second event.
        if charge is not None and len(charge.events) == 1 and header.has_metrics:
            names.add(charge.federation)
    return names


def describe_open_metrics(names: Sequence[str]) -> str | None:
    """Return what a total of ε leaves out; None without such federations."""
    if names:
        return f"no ε covers the metrics that {', '.join(names)} shared without noise"
    return None


def shares_open_metrics(settings: FederationSettings) -> bool:
    """Return whether a federation's updates may carry metrics without noise."""
    return settings.metrics.share == "open" and not settings.uses_sums
