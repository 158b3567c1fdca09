"""Choose how a study reads a site's cells. A started study keeps its reading, or rows would cross the hold-out.

| The study | Twins, such as 1 and 1.0, are read |
|---|---|
| is private | alike |
| is exact | alike, unless both are listed (`twin_levels`) |
| began before fedbucket 0.12.0 | as they are written (`reading_version = 1`) |

| The study | A labelled number of an SPSS or Stata file is read |
|---|---|
| is private | by its label alone, unless the site declares `fixed_codes` |
| is exact | as with `fixed_codes` |
| began with fedbucket 0.10.0 | as with `fixed_codes` and `filler_labels` |
| began earlier | as missing |

No study setting selects the reading, so that no study needs a newer party for it. The client marks each study that it
begins instead.
"""

import logging
from contextlib import suppress
from pathlib import PurePath
from typing import TypeVar

from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, find
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.stores import Store
from fedbucket.tables.formats.workbooks import STATISTICAL
from fedbucket.tables.rows.respelling import with_twin_levels

log = logging.getLogger(__name__)

_MAY_HAVE_LABELS = ("", *STATISTICAL)  # the suffixes of `data`; a folder has none
_Mark = TypeVar("_Mark", bound=Document)


class StartedReading(Document):
    """`S/decisions/labelled-numbers.json`. Version 0.10.0 writes an empty object, and never reads its content."""

    by_label: bool = False


class ReadingVersion(Document):
    """`S/decisions/reading.json` and `approvals/S/reading.json`: the `reading_version` of the study S."""

    version: int


def keep_started_reading(client: ClientSettings, settings: FederationSettings, state: Store | None) -> ClientSettings:
    """Return the client's settings with the reading of the study's first release. Call it before that release."""
    client = with_exact_reading(client, settings)
    if state is None or settings.table is None:
        return client
    study = settings.name
    current = ReadingVersion(version=(client.file or FileFormat()).reading_version)
    first = _find_or_mark(state, study, str(keys.FirstReading(study)), current)
    client = with_reading_version(client, first)
    if not may_have_labels(client, settings):
        return client
    reading = _find_or_mark(state, study, str(keys.LabelledNumbers(study)), StartedReading(by_label=True))
    if reading is not None:
        return client if reading.by_label else with_reading_by_code(client)
    if PurePath(client.data).suffix:
        log.warning(
            "%s began with an earlier reading of %s: labelled numbers count as missing", settings.name, client.data
        )
    return without_labelled_numbers(client)


def _find_or_mark(state: Store, study: str, key: str, mark: _Mark) -> _Mark | None:
    """Return the study's mark, after writing it if nothing is released yet; None if the study began without one."""
    reading = find(state, key, type(mark))
    if reading is not None:
        return reading
    releases = [keys.parse(info.key) for info in state.list(keys.releases(study))]
    if not any(isinstance(release, keys.Release) and not release.withdrawn for release in releases):
        with suppress(AlreadyExists):
            state.create(key, mark.to_bytes())
    return find(state, key, type(mark))  # another process may have written both since the first check


def is_reading_of(started: ClientSettings, client: ClientSettings) -> bool:
    """Return whether `keep_started_reading` can have returned `started` for these settings."""
    started = _without_spelling_rules(started)
    client = _without_spelling_rules(client)
    exact = _declare(client, fixed_codes=True)
    earliest = (without_labelled_numbers(client), without_labelled_numbers(exact))
    return started in (client, exact, with_reading_by_code(client), *earliest)


def _without_spelling_rules(client: ClientSettings) -> ClientSettings:
    return _declare(client, twin_levels=False, reading_version=1)


def may_have_labels(client: ClientSettings, settings: FederationSettings) -> bool:
    """Return whether a study may read value labels from the client's data."""
    reads_labels = settings.table is not None and settings.table.version > 1
    return reads_labels and PurePath(client.data).suffix.lower() in _MAY_HAVE_LABELS


def with_exact_reading(client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Return the client's settings with `fixed_codes` and `twin_levels`, as far as an exact study needs them."""
    if settings.table is None:
        return client
    declared = client.file or FileFormat()
    if settings.uses_dp:  # the coordinator could choose twin levels, so the site's own setting does not count either
        return _declare(client, twin_levels=False) if declared.twin_levels else client
    if with_twin_levels(declared, settings.table).twin_levels:
        client = _declare(client, twin_levels=True)
    return _declare(client, fixed_codes=True) if may_have_labels(client, settings) else client


def with_reading_version(client: ClientSettings, mark: ReadingVersion | None) -> ClientSettings:
    """Return the client's settings with a study's `reading_version`. Only the first version left no mark."""
    version = mark.version if mark else 1
    if version == (client.file or FileFormat()).reading_version:
        return client
    return _declare(client, reading_version=version)


def with_reading_by_code(client: ClientSettings) -> ClientSettings:
    """Return the client's settings with the reading of version 0.10.0."""
    return _declare(client, fixed_codes=True, filler_labels=True)


def without_labelled_numbers(client: ClientSettings) -> ClientSettings:
    """Return the client's settings with the reading of the versions before 0.10.0."""
    return _declare(client, labelled_numbers=False, filler_labels=True)


def _declare(client: ClientSettings, **settings: int) -> ClientSettings:
    declared = (client.file or FileFormat()).model_copy(update=settings)
    return client.model_copy(update={"file": declared})
