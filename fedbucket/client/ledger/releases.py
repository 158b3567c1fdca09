"""What left this client and its privacy account say the same of each other.

What was released or uploaded names the entry that it was charged by. If that is missing, the account lost its end, or
private state was put back to an earlier day: then nothing more is released. And the account has the digest of what each
charge paid for. If that release is lost or is another one, nothing is released in its place: it would be a second one.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby

from fedbucket.client.ledger.entries import Entries
from fedbucket.client.ledger.ledger import ENTRY, Ledger
from fedbucket.exchange import keys
from fedbucket.exchange.documents import sha256
from fedbucket.exchange.errors import InvalidTensorFile, LedgerError
from fedbucket.exchange.stores import Store, exists
from fedbucket.exchange.weights import layout
from fedbucket.exchange.weights.file import WeightFile, open_weights


def check_releases(state: Store, entries: Entries | None = None) -> None:
    """Raise LedgerError if something was released whose entry is in no account: entries at its end were lost.

    The newest release of each federation is enough: entries are lost from the end first.

    Args:
        entries: of `state`, where they were read before.
    """
    files = [file for folder in state.folders() for file in _newest_releases(state, folder)]
    _check_named(entries or Entries(state), files)


def check_uploads(entries: Entries, parent: Store, federation: str, client: str) -> None:
    """Raise LedgerError if the client's newest upload was charged by an entry that is in no account.

    This finds private state that was put back to an earlier day, in which account and releases agree and both are old.
    Uploads that other tools made for the client name no entry, and are passed over.
    """
    uploads = _newest_first(parent, keys.updates(federation, client))
    _check_named(entries, [next((file for file in uploads if ENTRY in file.layout.metadata), None)])


def let_leave(ledger: Ledger, release: keys.Release, data: bytes) -> None:
    """Note the digest of a kept release in the account, or find it noted: after this the release may leave.

    Args:
        data: the release, as private state gave it back.

    Raises:
        LedgerError: `data` is not what the round's charge has paid for.
    """
    chain, where = ledger.chain(), f"{release} in {ledger.state.url}"
    try:
        entry = layout.layout_of(data).metadata.get(ENTRY, "")
    except InvalidTensorFile as error:
        raise LedgerError(
            f"{where} is damaged: {error}; restore it: the client will not make a second release"
        ) from error
    charge = chain.charges.get(entry)
    if charge is None or (charge.federation, charge.round) != (release.federation, release.round):
        raise LedgerError(f"{where} names the ledger entry {entry!r}, which did not charge that round; restore it")
    ledger.note_released(entry, sha256(data))


def refuse_second_release(ledger: Ledger, release: keys.Release, settings_sha256: str) -> None:
    """Raise LedgerError if the round was released, and the release is gone: another one would be a second release.

    A charge without a noted digest is of an attempt that died before anything left: that round is released yet. Charges
    of before digests were noted name no model either, and nobody can tell whether their releases had left.
    """
    chain, where = ledger.chain(), f"{release} in {ledger.state.url}"
    if (charge := chain.charge_of(settings_sha256, release.round)) is None:
        return
    if charge in chain.pruned:
        raise LedgerError(f"{where} was pruned, since its round had closed; the parent asks for that round again")
    may_have_left = charge in chain.released or chain.charges[charge].model_sha256 is None
    if may_have_left and not exists(ledger.state, str(release)):  # after the account: what that notes was kept before
        raise LedgerError(
            f"{where} is lost, but the privacy ledger has charged it ({charge}); restore it: recomputing it would be "
            "a second release that the ledger does not cover"
        )


def _newest_releases(state: Store, folder: str) -> Iterator[WeightFile | None]:
    """Yield the newest release of a federation, or of each study of a consortium."""
    listed = (info.key for info in state.list(keys.releases(folder)))
    for _, releases in groupby(listed, key=lambda key: key.rpartition("/")[0]):
        yield next(_open_in_reverse(state, releases), None)


def _newest_first(store: Store, prefix: str) -> Iterator[WeightFile]:
    return _open_in_reverse(store, (info.key for info in store.list(prefix)))


def _open_in_reverse(store: Store, listed: Iterable[str]) -> Iterator[WeightFile]:
    for key in reversed([key for key in listed if key.endswith(".safetensors")]):
        with suppress(InvalidTensorFile):  # another tool's, and not sound: it names no entry
            yield open_weights(store, key)


def _check_named(entries: Entries, files: list[WeightFile | None]) -> None:
    # The entries after the files: whoever releases something meanwhile has charged it before.
    known = {sha256(entry) for entry in entries.under(keys.LEDGERS).values()}
    for file in files:
        entry = file.layout.metadata.get(ENTRY) if file else None
        if file and entry is not None and entry not in known:
            raise LedgerError(
                f"{file.key} in {file.store.url} was released under the ledger entry {entry}, which is missing from "
                "the privacy ledger; restore the ledger: nothing is released without it"
            )
