"""Let a study that began before fedbucket 0.10.0 keep reading the labelled numbers of an SPSS or Stata file as missing.

No study setting selects the reading, so that no study needs a newer party for it. The client marks each study that it
begins with the newer reading instead.
"""

import logging
from contextlib import suppress
from pathlib import PurePath

from fedbucket.protocol import keys
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.stores import Store, exists
from fedbucket.tables.formats.workbooks import STATISTICAL

log = logging.getLogger(__name__)

_MAY_HAVE_LABELS = ("", *STATISTICAL)  # the suffixes of `data`; a folder has none


def keep_started_reading(client: ClientSettings, settings: FederationSettings, state: Store | None) -> ClientSettings:
    """Return the client's settings with the reading of the study's first release. Call it before that release."""
    suffix = PurePath(client.data).suffix.lower()
    if state is None or settings.table is None or suffix not in _MAY_HAVE_LABELS:
        return client
    mark = str(keys.LabelledNumbers(settings.name))
    if exists(state, mark):
        return client
    releases = [keys.parse(info.key) for info in state.list(keys.releases(settings.name))]
    if not any(isinstance(key, keys.Release) and not key.withdrawn for key in releases):
        with suppress(AlreadyExists):
            state.create(mark, b"{}\n")
        return client
    if exists(state, mark):  # another process has written both since the first check
        return client
    if suffix:
        log.warning(
            "%s began with an earlier reading of %s: labelled numbers count as missing", settings.name, client.data
        )
    return without_labelled_numbers(client)


def without_labelled_numbers(client: ClientSettings) -> ClientSettings:
    """Return the client's settings with the earlier reading."""
    declared = (client.file or FileFormat()).model_copy(update={"labelled_numbers": False})
    return client.model_copy(update={"file": declared})
