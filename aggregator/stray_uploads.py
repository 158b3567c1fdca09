"""Files in the clients' folders that no round reads, and the keys that were expected instead."""

import logging
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import list_studies
from fedbucket.protocol.errors import AccessDenied
from fedbucket.protocol.public import newest_model, read_settings
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.file import FileStore

log = logging.getLogger(__name__)

MAX_NAMES = 3  # that are shown of one client's files
MAX_CLIENTS = 10  # whose files are shown
_MAX_LENGTH = 160  # characters that are shown of a name
_ANY_CLIENT = "CLIENT"  # stands in an expected key where the folder names no client of the roster


@dataclass(frozen=True)
class StrayUploads:
    """The misnamed files of one client.

    Attributes:
        client: None for files outside the folders of the roster.
        names: the keys of the first few, shortened.
        expected: the key of the client's update to the open round; None if no round is open.
    """

    client: str | None
    count: int
    names: tuple[str, ...]
    expected: str | None

    def __str__(self) -> str:
        names = ", ".join(map(repr, self.names))
        if self.count > len(self.names):
            names += f" and {self.count - len(self.names):,} more"
        if self.expected:
            remedy = f"expected the key {self.expected}"
        else:
            remedy = "no round is open"
        roster = "" if self.client else ", in the folder of a client on the roster"
        return f"misnamed upload {names}: {remedy}{roster * bool(self.expected)}"


def find_stray_uploads(store: Store, federation: str, names: Iterable[str] | None = None) -> list[StrayUploads]:
    """Return a federation's misnamed files by client, as far as the caller may list them.

    Args:
        names: the keys to judge; None lists the clients' folders.
    """
    roster = read_settings(store, federation).roster
    listed = list(_list_uploads(store, federation, roster) if names is None else names)
    newest = newest_model(store, federation)  # after the listing, so that no update to a new round looks early
    consortium = keys.consortium_of(federation)
    if consortium:
        other_studies = set(list_studies(store, consortium)) - {federation}
    else:
        other_studies = set()
    by_client: defaultdict[str | None, list[str]] = defaultdict(list)
    for name in listed:
        folder, _, rest = name.removeprefix(keys.all_updates(federation)).partition("/")
        if keys.study_name(consortium or "", rest.partition("/")[0]) in other_studies:
            continue
        if keys.is_unknown_upload(name) or _is_misdirected(keys.parse(name), federation, roster, newest):
            by_client[folder if folder in roster else None].append(name)
    if by_client and exists(store, str(keys.Finished(federation))):
        newest = None
    return list(_summarize(by_client, federation, newest))


def describe_stray_uploads(strays: list[StrayUploads]) -> Iterator[str]:
    """Yield a bounded number of lines."""
    yield from map(str, strays[:MAX_CLIENTS])
    if len(strays) > MAX_CLIENTS:
        yield f"{len(strays) - MAX_CLIENTS} more clients have misnamed uploads: see `fedbucket status --json`"


class StrayLog:
    """Logs misnamed files. One process writes at most `MAX_NAMES` lines per client and round, and none twice."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._lines: Counter[tuple[str, str | None, str | None]] = Counter()
        self._logged: set[StrayUploads] = set()

    def check_folders(self, federation: str) -> None:
        """Log the misnamed files of a federation."""
        self._log(federation, find_stray_uploads(self._store, federation)[:MAX_CLIENTS])

    def check_object(self, name: str) -> bool:
        """Log a new object if it is misnamed, for each federation that it may be meant for; return whether it is."""
        folder = name.partition("/")[0]
        is_stand_alone = exists(self._store, str(keys.Settings(folder)))
        federations = [folder] if is_stand_alone else list_studies(self._store, folder)
        unfinished = [each for each in federations if not exists(self._store, str(keys.Finished(each)))]
        strays = {each: find_stray_uploads(self._store, each, [name]) for each in unfinished or federations[-1:]}
        for federation, found in strays.items():
            self._log(federation, found)
        return any(strays.values())

    def _log(self, federation: str, strays: list[StrayUploads]) -> None:
        for stray in strays:
            subject = (federation, stray.client, stray.expected)
            if stray in self._logged or self._lines[subject] >= MAX_NAMES:
                continue
            self._logged.add(stray)
            self._lines[subject] += 1
            is_last = self._lines[subject] == MAX_NAMES
            log.warning("%s%s", stray, ". `fedbucket status` counts any further ones" * is_last)


def _list_uploads(store: Store, federation: str, roster: list[str]) -> Iterator[str]:
    if isinstance(store, CloudStore | FileStore):
        view = store.with_any_names()
    else:
        view = store
    try:
        yield from [info.key for info in view.list(keys.all_updates(federation))]
    except (AccessDenied, PermissionError):  # a client may list only its own folder
        for client in roster:
            with suppress(AccessDenied, PermissionError):
                yield from (info.key for info in view.list(f"{keys.all_updates(federation)}{client}/"))


def _is_misdirected(key: keys.Key | None, federation: str, roster: list[str], newest: int | None) -> bool:
    """Return whether a key is a well-formed answer, but of an unknown study or client, or to a future round."""
    if not isinstance(key, keys.Answer):
        return False
    return key.federation != federation or key.client not in roster or newest is None or key.round > newest


def _summarize(
    by_client: Mapping[str | None, list[str]], federation: str, round_: int | None
) -> Iterator[StrayUploads]:
    for client, names in by_client.items():
        if round_ is None:
            expected = None
        else:
            expected = str(keys.Answer(federation, client or _ANY_CLIENT, round_))
        shown = tuple(name[:_MAX_LENGTH] + "…" * (len(name) > _MAX_LENGTH) for name in names[:MAX_NAMES])
        yield StrayUploads(client, len(names), shown, expected)
