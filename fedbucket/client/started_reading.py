"""Choose how a study reads a site's cells. A started study keeps its reading, or rows would cross the hold-out.

| The study | Twins, such as 1 and 1.0, are read | A labelled number of an SPSS or Stata file is read |
|---|---|---|
| is private | alike | by its label alone, unless the site declares `fixed_codes` |
| is exact | alike, unless both are listed (`twin_levels`) | as with `fixed_codes` |

All other rules follow from `FileFormat.reading_version`. No study setting selects it, so a coordinator cannot ask for
an older one. The client marks each study that it begins instead. A study whose reading this version lacks is refused.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import PurePath
from typing import Self, TypeVar

from pydantic import Field

from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, find
from fedbucket.protocol.errors import AlreadyExists, RetiredStudy
from fedbucket.protocol.readings import require_known_reading
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.settings.fields import absent_unless_used
from fedbucket.protocol.settings.file_format import OLDEST_READING
from fedbucket.protocol.settings.retired import LAST_RELEASE
from fedbucket.protocol.stores import Store
from fedbucket.protocol.versions import Version
from fedbucket.tables.formats.workbooks import STATISTICAL
from fedbucket.tables.rows.respelling import with_twin_levels

_MAY_HAVE_LABELS = ("", *STATISTICAL)  # the suffixes of `data`; a folder has none
_NEEDED_RELEASES = {3: "0.13.0", 4: "0.14.0"}  # by reading
_Mark = TypeVar("_Mark", bound=Document)


class ReadingMark(Document):
    """`S/decisions/reading.json` and `approvals/S/reading.json`: the `reading_version` of the study S.

    Attributes:
        needs_fedbucket: the first release with this reading. Release 0.12.0 accepts any `version`, and then reads by
            its own rules, so every later reading has this field, which that release refuses.
        exact_codes: in an approval's mark, the columns whose codes the member's dictionary tells apart.
    """

    version: int
    needs_fedbucket: Version | None = Field(None, exclude_if=absent_unless_used)
    exact_codes: tuple[str, ...] = Field((), exclude_if=lambda names: not names)

    @classmethod
    def of(cls, version: int) -> Self:
        """Return the mark to store for a reading."""
        return cls(version=version, needs_fedbucket=None if version == OLDEST_READING else _NEEDED_RELEASES[version])

    def require_known(self, study: str) -> int:
        """Return the version; raises RetiredStudy or UpgradeNeeded if this release does not have it."""
        if self.version < OLDEST_READING:
            raise retired_reading(study)
        require_known_reading(self.version, study, self.needs_fedbucket)
        return self.version


class LabelMark(Document):
    """`S/decisions/labelled-numbers.json`, which belongs to reading 2. Release 0.10.0 wrote an empty object."""

    by_label: bool = False


def retired_reading(study: str) -> RetiredStudy:
    """Return the error for a study that reads cells as a release before 0.12.0 did."""
    return RetiredStudy(
        f"{study} was approved or started with a retired reading of cells, and another reading would move rows across "
        f"its hold-out: finish or evaluate it with fedbucket {LAST_RELEASE}, or leave it and start a new study"
    )


def keep_started_reading(client: ClientSettings, settings: FederationSettings, state: Store | None) -> ClientSettings:
    """Return the client's settings with the reading of the study's first release. Call it before that release.

    Raises:
        RetiredStudy, UpgradeNeeded: this release does not have that reading.
    """
    return _apply_marks(client, settings, state, may_store=True)


def with_started_reading(client: ClientSettings, settings: FederationSettings, state: Store | None) -> ClientSettings:
    """Like `keep_started_reading`, but store nothing. A study that has not started keeps the reading in `client`."""
    return _apply_marks(client, settings, state, may_store=False)


def _apply_marks(
    client: ClientSettings, settings: FederationSettings, state: Store | None, *, may_store: bool
) -> ClientSettings:
    client = with_exact_reading(client, settings)
    if state is None or settings.table is None:
        return client
    study = settings.name
    first_mark = ReadingMark.of((client.file or FileFormat()).reading_version)
    mark = _find_or_mark(state, study, str(keys.FirstReading(study)), first_mark, may_store)
    version = mark.require_known(study)
    if version == OLDEST_READING and _may_have_labels(client, settings):
        labels = _find_or_mark(state, study, str(keys.LabelledNumbers(study)), LabelMark(by_label=True), may_store)
        if not labels.by_label:
            raise retired_reading(study)
    return with_reading_version(client, version)


def _find_or_mark(state: Store, study: str, key: str, first_mark: _Mark, may_store: bool) -> _Mark:
    """Return the stored mark, or else `first_mark`; raises RetiredStudy if the study began without a mark."""
    mark = find(state, key, type(first_mark))
    if mark is not None:
        return mark
    if not _has_released(state, study):
        if not may_store:
            return first_mark
        with suppress(AlreadyExists):
            state.create(key, first_mark.to_bytes())
    mark = find(state, key, type(first_mark))  # another process may have written a mark and a release meanwhile
    if mark is None:
        raise retired_reading(study)
    return mark


def _has_released(state: Store, study: str) -> bool:
    releases = (keys.parse(info.key) for info in state.list(keys.releases(study)))
    return any(isinstance(release, keys.Release) and not release.withdrawn for release in releases)


def is_reading_of(started: ClientSettings, client: ClientSettings) -> bool:
    """Return whether `keep_started_reading` can have returned `started` for these settings."""
    started = _without_study_rules(started)
    client = _without_study_rules(client)
    return started in (client, _declare(client, fixed_codes=True))


def _without_study_rules(client: ClientSettings) -> ClientSettings:
    return _declare(client, twin_levels=False, reading_version=OLDEST_READING)


def _may_have_labels(client: ClientSettings, settings: FederationSettings) -> bool:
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
    return _declare(client, fixed_codes=True) if _may_have_labels(client, settings) else client


def with_exact_codes(client: ClientSettings, names: Collection[str]) -> ClientSettings:
    """Return the client's settings with `exact_codes` declared in these columns."""
    if not names:
        return client
    return client.model_copy(update={"file": (client.file or FileFormat()).with_exact_codes(names)})


def with_reading_version(client: ClientSettings, version: int) -> ClientSettings:
    """Return the client's settings with a study's `reading_version`."""
    if version == (client.file or FileFormat()).reading_version:
        return client
    return _declare(client, reading_version=version)


def _declare(client: ClientSettings, **settings: int) -> ClientSettings:
    declared = (client.file or FileFormat()).model_copy(update=settings)
    return client.model_copy(update={"file": declared})
