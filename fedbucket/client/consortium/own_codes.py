"""Apply the missing codes of a member's own dictionary to its file, as if `[file]` declared them.

An approval fixes the codes, so that a new dictionary does not change how a running study reads the rows. A study that
an earlier version approved has none.
"""

from collections.abc import Mapping, Sequence

from fedbucket.client.consortium.dictionaries import read_own_codes
from fedbucket.client.table_choice import select_table
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, find
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.stores import Store, exists, open_store
from fedbucket.tables.formats.normalising import name_key

CodesByColumn = Mapping[str, Sequence[str]]


class ApprovedCodes(Document):
    """`approvals/S/codes.N.json`: the member's own missing codes for the columns of the study S. The newest applies."""

    columns: dict[str, tuple[str, ...]]


def record_own_codes(approvals: Store, client: ClientSettings, settings: FederationSettings) -> None:
    """Fix the codes of the member's current dictionary for a study, unless they are fixed already."""
    codes = _list_current_codes(approvals, client, settings)
    if codes != read_approved_codes(approvals, settings):
        newest = _find_newest_key(approvals, settings.name)
        key = keys.ApprovedCodes(settings.name, newest.number + 1 if newest else 1)
        approvals.create(str(key), ApprovedCodes(columns=codes).to_bytes())


def read_approved_codes(approvals: Store, settings: FederationSettings) -> dict[str, tuple[str, ...]]:
    """Return the codes that the approval of a study has fixed, by column."""
    key = _find_newest_key(approvals, settings.name) if settings.table else None
    record = find(approvals, str(key), ApprovedCodes) if key else None
    return record.columns if record else {}


def with_own_codes(client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Return the settings of a study's table with the approved codes or, before an approval, the current ones."""
    if client.approvals is None or settings.study is None or settings.table is None:
        return client
    approvals = open_store(client.approvals, client.identity)
    if exists(approvals, str(keys.Approval(settings.name))):
        return declare_codes(client, read_approved_codes(approvals, settings))
    return declare_codes(client, _list_current_codes(approvals, client, settings))


def declare_codes(client: ClientSettings, codes: CodesByColumn) -> ClientSettings:
    """Return the settings in which the selected table's `[file]` section has these missing codes too."""
    if not codes:
        return client
    declared = client.file or FileFormat()
    columns = dict(declared.columns)
    for name, own_codes in codes.items():
        column = declared.column(name)
        columns[name] = column.model_copy(update={"missing": tuple(dict.fromkeys([*column.missing, *own_codes]))})
    return client.model_copy(update={"file": declared.model_copy(update={"columns": columns})})


def _list_current_codes(
    approvals: Store, client: ClientSettings, settings: FederationSettings
) -> dict[str, tuple[str, ...]]:
    consortium = keys.consortium_of(settings.name)
    if consortium is None or settings.study is None or settings.table is None:
        return {}
    by_key = {
        name_key(column.name): column.missing_codes
        for column in read_own_codes(approvals, consortium, settings.study.table) or ()
    }
    declared = select_table(client, settings).file or FileFormat()
    codes = {}
    for name in settings.table.columns:
        own_codes = by_key.get(name_key(name)) or by_key.get(name_key(declared.column(name).name or name))
        if own_codes:
            codes[name] = own_codes
    return codes


def _find_newest_key(approvals: Store, federation: str) -> keys.ApprovedCodes | None:
    listing = list_keys(approvals, keys.ApprovedCodes.prefix(federation=federation), keys.ApprovedCodes)
    return max(listing, default=None)
