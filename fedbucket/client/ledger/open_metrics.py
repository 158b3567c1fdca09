"""The private federations that also shared metrics without noise. Their charges do not cover those."""

from collections.abc import Sequence

from fedbucket.client.ledger.chain import Chain
from fedbucket.client.ledger.ledger import ENTRY
from fedbucket.client.ledger.releases import list_newest_releases
from fedbucket.exchange import keys
from fedbucket.exchange.public import read_settings
from fedbucket.exchange.settings import FederationSettings
from fedbucket.exchange.stores import Store, exists


def list_open_metrics(state: Store, chain: Chain) -> list[str]:
    """Return their names: by the copy of a study's settings, or else by a federation's newest release."""
    charged = {charge.federation for charge in chain.charges.values()}
    copied = {name for name in charged if exists(state, str(keys.Settings(name)))}
    names = {name for name in copied if _shares_openly(read_settings(state, name))}
    for file in list_newest_releases(state) if charged - copied else ():
        charge = chain.charges.get(file.layout.metadata.get(ENTRY, ""))
        # A noised metric is charged as a second event.
        if charge is not None and len(charge.events) == 1 and "metrics" in file.layout.metadata:
            names.add(charge.federation)
    return sorted(names)


def describe_open_metrics(names: Sequence[str]) -> str | None:
    """Return what a total of ε leaves out; None without such federations."""
    return f"no ε covers the metrics that {', '.join(names)} shared without noise" if names else None


def _shares_openly(settings: FederationSettings) -> bool:
    return settings.metrics.share == "open" and not settings.uses_sums
