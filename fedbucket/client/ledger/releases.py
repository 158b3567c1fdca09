"""Consistency checks between a client's releases and its privacy ledger.

A *release* is a round's update as the client keeps it in private state. An *upload* is its copy in the parent bucket.
A *withdrawal* is stored instead of a release if the client skips the round. A ledger's *chain* is its state after
reading all its entries.

Every release and upload names the ledger entry that charged it. If that entry is missing, the ledger was truncated or
private state was rolled back, and nothing more is released. Conversely, the ledger holds the digest of the release that
each charge paid for. If that release is lost or changed, no replacement is computed, because a second draw of the
noise would cost privacy again.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import NamedTuple

from fedbucket.client.ledger.chain import RESTORED
from fedbucket.client.ledger.entries import Entries, LedgerSnapshot, ReleaseHeader
from fedbucket.client.ledger.ledger import ENTRY, Ledger, list_chains
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import InvalidTensorFile, LedgerError
from fedbucket.protocol.recent import list_ten_rounds
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.stores.together import request_concurrently
from fedbucket.protocol.stores.versions import Listing, list_versions
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import WeightFile, open_weights


class Witness(NamedTuple):
    """A release or upload, which proves that the ledger once had the entry with the SHA-256 `entry`."""

    url: str
    key: str
    entry: str


def snapshot_checked_ledgers(state: Store, entries: Entries) -> LedgerSnapshot:
    """Return a fresh snapshot of all ledgers; raises LedgerError if a release names an entry that is in none.

    That means that a ledger was truncated. Checking the newest release of each federation is enough, because
    truncation loses the newest entries first.

    Args:
        entries: the read cache of `state`.
    """
    witnesses = list_release_witnesses(state, entries)
    snapshot = LedgerSnapshot(entries)
    # A charge is written before its release, so ledgers that are listed after the releases must have all their charges.
    snapshot.refresh()
    require_charged_releases(state, snapshot, witnesses)
    return snapshot


def list_release_witnesses(state: Store, entries: Entries) -> list[Witness]:
    """Return a witness for the newest release of each federation and study, if that release names a charge."""
    headers = list_newest_headers(state, entries)
    return [Witness(state.url, header.key, header.entry) for header in headers if header.entry is not None]


def list_newest_headers(state: Store, entries: Entries) -> list[ReleaseHeader]:
    """Return the header of the newest release of each federation and study.

    Withdrawals and damaged releases are skipped. Each valid header is read only once. The result is also stored in
    `entries.newest_releases`.
    """
    headers = []
    for releases in _list_releases(state):
        for key, version in zip(reversed(releases.keys), reversed(releases.versions), strict=True):
            if not key.endswith(".safetensors"):
                continue  # a withdrawal, which has no header
            with suppress(InvalidTensorFile):
                headers.append(_read_header(state, entries, key, version))
                break
    entries.newest_releases = {_folder_of(header.key): header for header in headers}
    return headers


def list_headers(state: Store, federation: str) -> Iterator[ReleaseHeader]:
    """Yield the headers of all of a federation's releases, newest first. Each costs a request."""
    release_keys = [info.key for info in state.list(keys.releases(federation))]
    for file in _open_in_reverse(state, release_keys):
        yield parse_header(file.key, file.layout.metadata)


def require_charged_releases(state: Store, snapshot: LedgerSnapshot, witnesses: Sequence[Witness]) -> None:
    """Raise LedgerError if a release's charge is missing, unless `privacy restore` has charged its round again."""
    try:
        require_entries(snapshot, witnesses)
    except LedgerError:
        restored = _list_restored(state, snapshot)
        require_entries(snapshot, [witness for witness in witnesses if witness.key not in restored])


def require_entries(snapshot: LedgerSnapshot, witnesses: Sequence[Witness]) -> None:
    """Raise LedgerError if a witness names an entry that is in no ledger."""
    for witness in witnesses:
        if not snapshot.has_entry(witness.entry):
            raise LedgerError(
                f"{witness.key} in {witness.url} was released under the ledger entry {witness.entry}, which is missing "
                "from the privacy ledger; restore the ledger: nothing is released without it"
            )


def list_newest_releases(state: Store) -> list[WeightFile]:
    """Return the newest release of each federation and study, skipping withdrawals and damaged releases."""
    files = []
    for releases in _list_releases(state):
        newest = next(_open_in_reverse(state, releases.keys), None)
        if newest is not None:
            files.append(newest)
    return files


def list_upload_witnesses(parent: Store, federation: str, client: str, last_closed: int | None = None) -> list[Witness]:
    """Return a witness for the client's newest upload that names a charge, or an empty list if there is none.

    It shows a rollback of the whole private state, after which the ledger and the releases agree but are both out of
    date. Uploads that other tools made for the client name no entry, and are skipped.

    Args:
        last_closed: the newest round that can have an upload. Nearby rounds are searched first: 20 to 29 for round 23.
    """
    prefix = keys.updates(federation, client)
    if last_closed is None:
        uploads = list(parent.list(prefix))
    else:
        uploads = list_ten_rounds(parent, prefix, last_closed)
    for file in _open_in_reverse(parent, [info.key for info in uploads]):
        if ENTRY in file.layout.metadata:
            return [Witness(parent.url, file.key, file.layout.metadata[ENTRY])]
    if last_closed is None:
        return []
    return list_upload_witnesses(parent, federation, client)  # no recent upload names a charge, so list all rounds


def record_release(ledger: Ledger, release: keys.Release, data: bytes) -> ReleaseHeader:
    """Record a stored release's digest in the ledger, at most once. The release must not be uploaded before this call.

    Args:
        data: the release, as read back from private state.

    Raises:
        LedgerError: `data` is not what the round's charge has paid for.
    """
    chain = ledger.chain()
    where = f"{release} in {ledger.state.url}"
    try:
        header = parse_header(str(release), layout.layout_of(data).metadata)
    except InvalidTensorFile as error:
        raise LedgerError(
            f"{where} is damaged: {error}; restore it: the site will not make a second release"
        ) from error
    entry = header.entry or ""  # "" matches no charge, so a release that names no entry is refused
    charge = chain.charges.get(entry)
    if charge is None or (charge.federation, charge.round) != (release.federation, release.round):
        raise LedgerError(f"{where} names the ledger entry {entry!r}, which did not charge that round; restore it")
    ledger.note_released(entry, sha256(data))
    ledger.entries.newest_releases[_folder_of(header.key)] = header
    return header


def require_first_release(ledger: Ledger, release: keys.Release, settings_sha256: str) -> None:
    """Raise LedgerError if the round's release is gone but may have been uploaded, so that it is not recomputed.

    A charge without a recorded release digest belongs to an attempt that crashed before any upload, so that round may
    still be released. The exception is a charge from an early version that never recorded digests, recognisable by its
    missing `model_sha256`. Its release must be assumed to have been uploaded.
    """
    chain = ledger.chain()
    where = f"{release} in {ledger.state.url}"
    charge_sha256 = chain.charge_of(settings_sha256, release.round)
    if charge_sha256 is None:
        return
    if charge_sha256 in chain.pruned:
        raise LedgerError(f"{where} was pruned, since its round had closed; the coordinator asks for that round again")
    may_be_uploaded = charge_sha256 in chain.released or chain.charges[charge_sha256].model_sha256 is None
    # Look for the release after reading the ledger: a release is stored before its digest is recorded.
    if may_be_uploaded and not exists(ledger.state, str(release)):
        raise LedgerError(
            f"{where} is lost, but the privacy ledger has charged it ({charge_sha256}); restore it: recomputing it "
            "would be a second release that the ledger does not cover"
        )


def _list_restored(state: Store, snapshot: LedgerSnapshot) -> set[str]:
    """Return the keys of the releases whose lost charges were restored; none if a ledger is damaged."""
    try:
        chains = list_chains(state, snapshot)
    except LedgerError:
        return set()
    release_keys = set()
    for chain in chains:
        for charge in chain.charges.values():
            if charge.mechanism == RESTORED:
                release_keys.add(str(keys.Release(charge.federation, charge.round)))
    return release_keys


def _list_releases(state: Store) -> Iterator[Listing]:
    """Yield the releases of each federation, and of each study of a consortium."""
    prefixes = [keys.releases(folder) for folder in state.folders() if f"{folder}/" != keys.LEDGERS]
    for listing in request_concurrently(state, partial(list_versions, state), prefixes):
        # A consortium's listing has one folder per study. Cut it at the folders' boundaries.
        start = 0
        for _, in_folder in groupby(listing.keys, key=_folder_of):
            end = start + len(list(in_folder))
            yield Listing(listing.keys[start:end], listing.versions[start:end])
            start = end


def _folder_of(key: str) -> str:
    return key.rpartition("/")[0]


def _read_header(state: Store, entries: Entries, key: str, version: str) -> ReleaseHeader:
    if (key, version) not in entries.headers:
        entries.headers[key, version] = parse_header(key, open_weights(state, key).layout.metadata)
    return entries.headers[key, version]


def parse_header(key: str, metadata: Mapping[str, str]) -> ReleaseHeader:
    """Return the header of the release at `key`, from the metadata of its file."""
    return ReleaseHeader(key, metadata.get(ENTRY), has_noise="privacy" in metadata, has_metrics="metrics" in metadata)


def _open_in_reverse(store: Store, object_keys: Sequence[str]) -> Iterator[WeightFile]:
    for key in reversed(object_keys):
        if key.endswith(".safetensors"):
            with suppress(InvalidTensorFile):  # a damaged file, or an invalid upload of another tool
                yield open_weights(store, key)
