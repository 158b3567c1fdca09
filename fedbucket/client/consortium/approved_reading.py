"""Apply to a member's file what its approval of a study has fixed: its own missing codes, and how cells are read.

An approval without the mark `approvals/S/reading.json` predates fedbucket 0.12.0, and has `reading_version = 1`.

An approval without the mark `approvals/S/labels.json` was given before fedbucket 0.11.0. Its study reads labelled cells
by their codes, as the approver saw them, and ignores the setting `fixed_codes`.
"""

from contextlib import suppress

from fedbucket.client.consortium.own_codes import declare_codes, read_approved_codes, with_own_codes
from fedbucket.client.started_reading import (
    ReadingVersion,
    may_have_labels,
    with_exact_reading,
    with_reading_by_code,
    with_reading_version,
)
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.stores import Store, exists, open_store

_NEWEST_READING = ReadingVersion(version=FileFormat().reading_version)


def record_label_reading(approvals: Store, settings: FederationSettings) -> None:
    """Mark a table study before its approval is stored."""
    if settings.table is None:
        return
    with suppress(AlreadyExists):
        approvals.create(str(keys.ApprovedLabels(settings.name)), b"{}\n")
    with suppress(AlreadyExists):
        approvals.create(str(keys.ApprovedReading(settings.name)), _NEWEST_READING.to_bytes())


def is_approved_by_code(approvals: Store, study: str) -> bool:
    """Return whether a study has an approval without the mark."""
    return not exists(approvals, str(keys.ApprovedLabels(study))) and exists(approvals, str(keys.Approval(study)))


def with_approved_reading(approvals: Store, client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Return the settings of an approved study's table, as its rounds read it."""
    client = declare_codes(client, read_approved_codes(approvals, settings))
    return _with_approved_rules(approvals, client, settings)


def with_study_reading(client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Return the settings of a study's table as its rounds read it, or as they would after an approval."""
    client = with_exact_reading(with_own_codes(client, settings), settings)
    if client.approvals is None or settings.study is None:
        return client
    return _with_approved_rules(open_store(client.approvals, client.identity), client, settings)


def _with_approved_rules(approvals: Store, client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    if settings.table is None:
        return client
    mark = find(approvals, str(keys.ApprovedReading(settings.name)), ReadingVersion)
    if mark is None and not exists(approvals, str(keys.Approval(settings.name))):
        mark = _NEWEST_READING
    client = with_reading_version(client, mark)
    if may_have_labels(client, settings) and is_approved_by_code(approvals, settings.name):
        return with_reading_by_code(client)
    return client
