"""Record the federations that have used a data set without differential privacy. No ε covers them.

The records are *notes*: files outside the ledger's hash chain. They cannot be entries of the chain, because earlier
versions refuse an unknown kind of entry, and because a client without a budget has no chain.

A *release* is the client's stored answer to a round: an update, or a notice that it has withdrawn.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from fedbucket.client.ledger.entries import Entries, ReleaseHeader
from fedbucket.client.ledger.releases import list_newest_headers
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.settings import FederationName, FederationSettings, Sha256
from fedbucket.protocol.stores import Store, exists


class WithoutDp(Document):
    """`ledger/DATASET.notes/NAME.without-dp.json`, which is stored before the first update.

    Attributes:
        began_earlier: whether the client had already sent an update with an older fedbucket, which kept no such record.
    """

    federation: FederationName
    settings_sha256: Sha256
    began_earlier: bool = False


def record_without_dp(state: Store, dataset: str, settings: FederationSettings) -> None:
    """Record a federation without differential privacy, unless it is recorded. Call it before storing a release."""
    key = str(keys.WithoutDp(dataset, settings.name))
    if exists(state, key):
        return
    began_earlier = _has_released_update(state, settings.name)
    record = WithoutDp(federation=settings.name, settings_sha256=settings.sha256, began_earlier=began_earlier)
    with suppress(AlreadyExists):
        state.create(key, record.to_bytes())


def list_without_dp(state: Store, dataset: str) -> list[str]:
    """Return the names of the federations that got updates without differential privacy, sorted."""
    ledger_keys = [info.key for info in state.list(keys.LEDGERS)]
    return select_without_dp(dataset, ledger_keys, list_newest_headers(state, Entries(state)))


def select_without_dp(dataset: str, note_keys: Iterable[str], newest_releases: Iterable[ReleaseHeader]) -> list[str]:
    """Compute `list_without_dp` from the keys of all ledgers' notes and each federation's newest release."""
    records = [key for key in map(keys.parse, note_keys) if isinstance(key, keys.WithoutDp)]
    recorded_for_any_dataset = {key.name for key in records}
    federations = {key.name for key in records if key.dataset == dataset}
    for federation in _list_released_without_noise(newest_releases):
        # Earlier versions stored no record. Such a federation's data set is unknown, so report it for every data set.
        if federation not in recorded_for_any_dataset:
            federations.add(federation)
    return sorted(federations)


def describe_without_dp(names: Sequence[str]) -> str | None:
    """Return the caveat that ε does not cover these federations; None if there are none."""
    if not names:
        return None
    return f"no ε covers {', '.join(names)}, which used these data without differential privacy"


def _has_released_update(state: Store, federation: str) -> bool:
    release_keys = (keys.parse(info.key) for info in state.list(keys.releases(federation)))
    return any(isinstance(key, keys.Release) and not key.withdrawn for key in release_keys)


def _list_released_without_noise(newest_releases: Iterable[ReleaseHeader]) -> Iterator[str]:
    """Yield the federations whose newest release, which only a deletion removes, has neither a charge nor noise."""
    for header in newest_releases:
        was_charged = header.entry is not None
        if was_charged or header.has_noise:
            continue
        key = keys.parse(header.key)
        if isinstance(key, keys.Release):
            yield key.federation
