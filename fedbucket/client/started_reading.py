"""Choose how a study reads the value labels of an SPSS or Stata file. A started study keeps its reading.

| The study | A labelled number is read |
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

from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, find
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.stores import Store
from fedbucket.tables.formats.workbooks import STATISTICAL

log = logging.getLogger(__name__)

_MAY_HAVE_LABELS = ("", *STATISTICAL)  # the suffixes of `data`; a folder has none


class StartedReading(Document):
    """`S/decisions/labelled-numbers.json`. Version 0.10.0 writes an empty object, and never reads its content."""

    by_label: bool = False


def keep_started_reading(client: ClientSettings, settings: FederationSettings, state: Store | None) -> ClientSettings:
    """Return the client's settings with the reading of the study's first release. Call it before that release."""
    client = with_exact_reading(client, settings)
    if state is None or not may_have_labels(client, settings):
        return client
    reading = _find_or_mark(settings.name, state)
    if reading is not None:
        return client if reading.by_label else with_reading_by_code(client)
    if PurePath(client.data).suffix:
        log.warning(
            "%s began with an earlier reading of %s: labelled numbers count as missing", settings.name, client.data
        )
    return without_labelled_numbers(client)


def _find_or_mark(study: str, state: Store) -> StartedReading | None:
    """Return the study's mark, after writing it if nothing is released yet; None if the study began without one."""
    mark = str(keys.LabelledNumbers(study))
    reading = find(state, mark, StartedReading)
    if reading is not None:
        return reading
    releases = [keys.parse(info.key) for info in state.list(keys.releases(study))]
    if not any(isinstance(key, keys.Release) and not key.withdrawn for key in releases):
        with suppress(AlreadyExists):
            state.create(mark, StartedReading(by_label=True).to_bytes())
    return find(state, mark, StartedReading)  # another process may have written both since the first check


def is_reading_of(started: ClientSettings, client: ClientSettings) -> bool:
    """Return whether `keep_started_reading` can have returned `started` for these settings."""
    exact = _declare(client, fixed_codes=True)
    earliest = (without_labelled_numbers(client), without_labelled_numbers(exact))
    return started in (client, exact, with_reading_by_code(client), *earliest)


def may_have_labels(client: ClientSettings, settings: FederationSettings) -> bool:
    """Return whether a study may read value labels from the client's data."""
    reads_labels = settings.table is not None and settings.table.version > 1
    return reads_labels and PurePath(client.data).suffix.lower() in _MAY_HAVE_LABELS


def with_exact_reading(client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Return the client's settings with `fixed_codes` if the study has no differential privacy, and else unchanged."""
    if settings.uses_dp or not may_have_labels(client, settings):
        return client
    return _declare(client, fixed_codes=True)


def with_reading_by_code(client: ClientSettings) -> ClientSettings:
    """Return the client's settings with the reading of version 0.10.0."""
    return _declare(client, fixed_codes=True, filler_labels=True)


def without_labelled_numbers(client: ClientSettings) -> ClientSettings:
    """Return the client's settings with the reading of the versions before 0.10.0."""
    return _declare(client, labelled_numbers=False, filler_labels=True)


def _declare(client: ClientSettings, **settings: bool) -> ClientSettings:
    declared = (client.file or FileFormat()).model_copy(update=settings)
    return client.model_copy(update={"file": declared})
