"""A member's data dictionary. Like an offer, it is stored in the approvals bucket, and then sent to the parent."""

from collections.abc import Sequence
from contextlib import suppress

from fedbucket.client.consortium.member import Member
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.codes import ColumnCodes, MemberCodes, TableCodes
from fedbucket.protocol.consortium.dictionaries import (
    MAX_DICTIONARY_SIZE,
    DictionaryHead,
    MemberDictionary,
    PublishedColumn,
    PublishedTable,
    read_head,
)
from fedbucket.protocol.consortium.records import list_member_lists
from fedbucket.protocol.documents import MAX_VALUES, count_values
from fedbucket.protocol.errors import AlreadyExists, InvalidDocument, LimitExceeded, NotFound, StoreUnavailable
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.outages import is_folder
from fedbucket.protocol.stores import Store, exists

_LONGEST_NAME = "x" * 63  # of a consortium, a member or a table


def record_dictionary(
    member: Member,
    consortium: str,
    table: str | None,
    columns: Sequence[PublishedColumn],
    codes: Sequence[ColumnCodes] | None = None,
) -> None:
    """Sign and store a table's columns in place of any earlier ones. Without `columns`, the table is retracted.

    Args:
        table: the name of an offered table; None for the member's default table.
        codes: the columns' labels and missing codes; None if they are unknown.
    """
    from fedbucket.client.consortium.private_keys import read_signing_key  # needs the extra "secure"

    earlier = read_own_dictionary(member, consortium)
    tables = [published for published in earlier.tables if published.table != table] if earlier else []
    if columns:
        tables.append(PublishedTable(table=table, columns=tuple(columns)))
    published_at = int(member.clock())
    if earlier is not None:  # the time names the codes, so it must rise even if the clock does not
        published_at = max(published_at, earlier.published_at + 1)
    while exists(member.approvals, str(keys.KeptCodes(consortium, published_at))):  # left by an interrupted call
        published_at += 1
    dictionary = MemberDictionary(
        consortium=consortium,
        id=member.membership(consortium).id,
        client=member.id,
        tables=tuple(tables),
        published_at=published_at,
    )
    signing_key = read_signing_key(member.state, consortium)
    dictionary = dictionary.model_copy(update={"signature": signing_key.sign(dictionary.signed_text).hex()})
    content = _encode(dictionary)

    earlier_codes = _read_kept_codes(member.approvals, consortium, earlier) if earlier else None
    coded_tables = [coded for coded in earlier_codes.tables if coded.table != table] if earlier_codes else []
    if columns and codes is not None:
        coded_tables.append(TableCodes(table=table, columns=tuple(codes)))
    all_codes = MemberCodes(dictionary=dictionary.signature, tables=tuple(coded_tables))
    all_codes = all_codes.model_copy(update={"signature": signing_key.sign(all_codes.signed_text).hex()})
    # The codes are stored first, so that no new dictionary exists without them.
    member.approvals.create(str(keys.KeptCodes(consortium, dictionary.published_at)), _encode(all_codes))
    newest = _find_newest_key(member.approvals, consortium)
    member.approvals.create(str(keys.KeptDictionary(consortium, newest.number + 1 if newest else 0)), content)


def require_publishable(
    columns: Sequence[PublishedColumn], codes: Sequence[ColumnCodes], others: Sequence[PublishedTable | TableCodes] = ()
) -> None:
    """Raise LimitExceeded if `record_dictionary` would, so that a command can refuse before it changes anything.

    Args:
        others: the result of `list_other_tables`, for a member that may have published some.
    """
    described = [table for table in others if isinstance(table, PublishedTable)]
    described.append(PublishedTable(table=_LONGEST_NAME, columns=tuple(columns)))
    coded = [table for table in others if isinstance(table, TableCodes)]
    coded.append(TableCodes(table=_LONGEST_NAME, columns=tuple(codes)))
    dictionary = MemberDictionary(
        consortium=_LONGEST_NAME, id="0" * 64, client=_LONGEST_NAME, tables=tuple(described), published_at=2**40
    )
    all_codes = MemberCodes(dictionary=dictionary.signature, tables=tuple(coded))
    for message in (dictionary, all_codes):
        _check_size(f"{message.model_dump_json(indent=2)}\n".encode())  # as long as `to_bytes`, and far faster


def list_other_tables(member: Member, consortium: str, table: str | None) -> list[PublishedTable | TableCodes]:
    """Return the published columns and codes of the member's other tables, which share the objects of this one."""
    dictionary = read_own_dictionary(member, consortium)
    if dictionary is None:
        return []
    codes = _read_kept_codes(member.approvals, consortium, dictionary)
    parts: list[PublishedTable | TableCodes] = [*dictionary.tables, *(codes.tables if codes else ())]
    return [part for part in parts if part.table != table]


def _check_size(content: bytes) -> None:
    if len(content) > MAX_DICTIONARY_SIZE:
        problem = f"at most {MAX_DICTIONARY_SIZE >> 20} MiB ({MAX_DICTIONARY_SIZE:,} bytes), got {len(content):,}"
    elif count_values(content) > MAX_VALUES:
        problem = f"at most {MAX_VALUES:,} values, got about {count_values(content):,}"
    else:
        return
    raise LimitExceeded(
        f"the dictionary is too large to publish: for all your tables together, expected {problem}. Publish fewer "
        "columns or levels: give --dictionary a copy of the file with only the columns that studies need"
    )


def _encode(message: MemberDictionary | MemberCodes) -> bytes:
    content = message.to_bytes()
    _check_size(content)
    message.from_bytes(content, "the dictionary")  # raises if the parent would refuse it
    return content


def read_own_dictionary(member: Member, consortium: str) -> MemberDictionary | None:
    """Return the member's newest dictionary; None if it has recorded none. Only its own buckets are read."""
    return _read_kept_dictionary(member.approvals, consortium)


def read_own_columns(approvals: Store, consortium: str, table: str | None) -> tuple[PublishedColumn, ...]:
    """Return the columns that the member has published for a table; empty if it has not."""
    dictionary = _read_kept_dictionary(approvals, consortium)
    return dictionary.find_columns(table) if dictionary else ()


def read_own_codes(approvals: Store, consortium: str, table: str | None) -> tuple[ColumnCodes, ...] | None:
    """Return the labels and missing codes that the member has published for a table; None if it has not."""
    dictionary = _read_kept_dictionary(approvals, consortium)
    codes = _read_kept_codes(approvals, consortium, dictionary) if dictionary else None
    return codes.find_columns(table) if codes else None


def _read_kept_dictionary(approvals: Store, consortium: str) -> MemberDictionary | None:
    key = _find_newest_key(approvals, consortium)
    if key is None:
        return None
    return MemberDictionary.from_bytes(approvals.read(str(key), limit=MAX_DICTIONARY_SIZE), str(key))


def _read_kept_codes(
    approvals: Store, consortium: str, dictionary: MemberDictionary | DictionaryHead
) -> MemberCodes | None:
    """Return a dictionary's codes; None if an earlier version recorded it. Damaged codes raise an error."""
    key = str(keys.KeptCodes(consortium, dictionary.published_at))
    try:
        codes = MemberCodes.from_bytes(approvals.read(key, limit=MAX_DICTIONARY_SIZE), key)
    except NotFound:
        return None
    return codes if codes.dictionary == dictionary.signature else None


def has_dictionary(member: Member, consortium: str, table: str | None) -> bool:
    """Return whether the member's newest dictionary describes a table."""
    dictionary = read_own_dictionary(member, consortium)
    return dictionary is not None and bool(dictionary.find_columns(table))


def read_own_head(member: Member, consortium: str) -> DictionaryHead | None:
    """Return the head of the member's newest dictionary; None if it has recorded none. Raises InvalidDocument."""
    kept = list_keys(member.approvals, keys.KeptDictionary.prefix(consortium=consortium), keys.KeptDictionary)
    if not kept:
        return None
    info = kept[max(kept)]
    head = read_head(member.approvals, info)
    if head is None:
        raise InvalidDocument(f"{info.key}: expected a dictionary as fedbucket wrote it: restore it from a backup")
    return head


def send_dictionary(member: Member, consortium: str) -> None:
    """Upload the member's newest dictionary, unless the parent has it. In that case, only the heads are read."""
    head = read_own_head(member, consortium)
    if head is None:
        return
    parent = member.open_parent(consortium)
    if is_folder(parent) and not list_member_lists(parent, consortium):  # an upload would recreate that folder
        raise StoreUnavailable(f"{parent.url} does not hold {consortium}: check that the shared folder is mounted")
    _send_codes(member, parent, consortium, head)
    sent = list_keys(parent, keys.Dictionary.prefix(consortium=consortium, client=member.id), keys.Dictionary)
    newest = max(sent, default=None)
    uploaded = read_head(parent, sent[newest]) if newest else None
    # After a restored backup, the parent can have a newer dictionary than the client.
    if uploaded is not None and (uploaded == head or uploaded.published_at > head.published_at):
        return
    dictionary = read_own_dictionary(member, consortium)
    if dictionary is None or dictionary.signature != head.signature:
        return  # it was replaced just now, and the next call sends the new one after its codes
    key = keys.Dictionary(consortium, member.id, newest.number + 1 if newest else 0)
    with suppress(AlreadyExists):  # another instance was first
        parent.create(str(key), dictionary.to_bytes())


def _send_codes(member: Member, parent: Store, consortium: str, head: DictionaryHead) -> None:
    """Upload a dictionary's codes, unless the parent has them. An older function sends only the dictionary."""
    key = str(keys.Codes(consortium, member.id, head.published_at))
    codes = None if exists(parent, key) else _read_kept_codes(member.approvals, consortium, head)
    if codes is not None:
        with suppress(AlreadyExists):
            parent.create(key, codes.to_bytes())


def _find_newest_key(approvals: Store, consortium: str) -> keys.KeptDictionary | None:
    listing = list_keys(approvals, keys.KeptDictionary.prefix(consortium=consortium), keys.KeptDictionary)
    return max(listing, default=None)
