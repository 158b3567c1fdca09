"""Apply to a member's file what its approval of a study has fixed: its own missing codes, and how cells are read.

An approval without the mark `approvals/S/reading.json` predates fedbucket 0.12.0, and its reading is retired.
"""

from contextlib import suppress

from fedbucket.client.consortium.approvals import Approval
from fedbucket.client.consortium.dictionaries import read_own_columns
from fedbucket.client.consortium.own_codes import declare_codes, read_approved_codes, with_own_codes
from fedbucket.client.private_state import open_state
from fedbucket.client.started_reading import (
    ReadingMark,
    retired_reading,
    with_exact_codes,
    with_exact_reading,
    with_reading_version,
    with_started_reading,
)
from fedbucket.protocol import keys
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import AlreadyExists, SettingsError, StoreError
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.settings.file_format import NEWEST_READING
from fedbucket.protocol.stores import Store, open_store
from fedbucket.tables.dictionaries.publication import list_exact_columns
from fedbucket.tables.formats.normalising import name_key


def record_reading(approvals: Store, settings: FederationSettings) -> None:
    """Mark a table study before its approval is stored."""
    if settings.table is None:
        return
    with suppress(AlreadyExists):  # without it, a function of 0.12.0 would report a changed table, and not the mark
        approvals.create(str(keys.ApprovedLabels(settings.name)), b"{}\n")
    mark = ReadingMark.of(NEWEST_READING).model_copy(update={"exact_codes": _list_exact_codes(approvals, settings)})
    with suppress(AlreadyExists):
        approvals.create(str(keys.ApprovedReading(settings.name)), mark.to_bytes())


def _list_exact_codes(approvals: Store, settings: FederationSettings) -> tuple[str, ...]:
    """Return the study's columns in which the member's current dictionary tells codes such as 250.1 from 250.10."""
    consortium = keys.consortium_of(settings.name)
    if consortium is None or settings.study is None or settings.table is None:
        return ()
    exact = list_exact_columns(read_own_columns(approvals, consortium, settings.study.table))
    return tuple(name for name in settings.table.columns if name_key(name) in exact)


def with_approved_reading(approvals: Store, client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Return the settings of an approved study's table, as its rounds read it; raises RetiredStudy, UpgradeNeeded."""
    client = declare_codes(client, read_approved_codes(approvals, settings))
    return _with_approved_version(approvals, client, settings)


def with_study_reading(client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Return the settings of a study's table as its rounds read it, or as they would after an approval.

    Raises:
        RetiredStudy, UpgradeNeeded: this release does not have the study's reading.
    """
    if settings.table is None:
        return client
    state = open_state(client.state, client.identity) if client.state else None
    return with_started_reading(_with_approval(client, settings), settings, state)


def preview_study_reading(client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Like `with_study_reading`, for a data check, which must also work before the private state exists.

    As in `preview_holdout_key`, a study outside a consortium reads that state only if it is on a local disk.
    """
    if settings.in_consortium or (client.state or "").startswith("file://"):
        with suppress(StoreError, SettingsError, OSError):  # the first round reports an unreadable state
            return with_study_reading(client, settings)
    return with_exact_reading(_with_approval(client, settings), settings)


def _with_approval(client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    if client.approvals is None or settings.study is None:
        return client
    approvals = open_store(client.approvals, client.identity)
    return _with_approved_version(approvals, with_own_codes(client, settings), settings)


def _with_approved_version(approvals: Store, client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    if settings.table is None:
        return client
    mark = find(approvals, str(keys.ApprovedReading(settings.name)), ReadingMark)
    if mark is not None:
        return with_reading_version(with_exact_codes(client, mark.exact_codes), mark.require_known(settings.name))
    approval = find(approvals, str(keys.Approval(settings.name)), Approval)
    if approval is not None and approval.answer == "ready":  # a refusal has no mark
        raise retired_reading(settings.name)
    return with_exact_codes(client, _list_exact_codes(approvals, settings))
