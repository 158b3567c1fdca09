"""What the coordinator knows of the members' tables: their declared sizes, and any dictionaries."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from fedbucket.protocol.consortium.codes import read_codes
from fedbucket.protocol.consortium.dictionaries import MemberDictionary, read_dictionaries
from fedbucket.protocol.consortium.offers import read_offers, select_offers
from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.errors import RequestError, SettingsError, TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, FileFormat, Numeric, Table
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.shared_folder import open_shared
from fedbucket.studies.members.membership import find_consortium
from fedbucket.tables.detect.file_section import toml_value
from fedbucket.tables.dictionaries.comparison import combine_dictionaries, compare_with_study
from fedbucket.tables.dictionaries.entries import Dictionary
from fedbucket.tables.dictionaries.label_conflicts import find_unread_labels
from fedbucket.tables.dictionaries.publication import read_published_columns
from fedbucket.tables.dictionaries.reading import read_dictionary
from fedbucket.tables.formats.normalising import name_key, parse_number
from fedbucket.wording import join_first_few

_MAX_LISTED = 8


@dataclass(frozen=True)
class SharedTable:
    """The members' tables under one name.

    Attributes:
        name: the name of the offers; None for the tables with which the members joined.
        examples: by member, the size in its card or its offer; None if it has declared none.
        persons: by member, the number of persons in its offer, if that has one.
        dictionaries: by member, the columns that it has published, if any.
    """

    name: str | None
    examples: Mapping[str, int | None]
    persons: Mapping[str, int]
    dictionaries: Mapping[str, Dictionary]

    @property
    def undescribed(self) -> list[str]:
        """The members that have the table, and have published no dictionary for it."""
        return [member for member in self.examples if member not in self.dictionaries]

    @property
    def without_codes(self) -> list[str]:
        """The members whose dictionary lacks its labels and missing codes, as one of an earlier version does."""
        return [member for member, dictionary in self.dictionaries.items() if not dictionary.has_codes]

    @property
    def publish_command(self) -> str:
        """The command with which a member publishes its dictionary."""
        table_option = f" --table {self.name}" if self.name else ""
        return f"fedbucket offer client.toml{table_option} --dictionary FILE"


def list_shared_tables(store: Store, members: Members) -> list[SharedTable]:
    """Return the members' default tables, and then the offered ones by name."""
    published = read_dictionaries(store, members)
    cards = {member.id: member.examples for member in sorted(members.members, key=lambda member: member.id)}
    tables = [SharedTable(None, cards, {}, _select_dictionaries(store, members, published, None))]
    all_offers = read_offers(store, members)
    for name in sorted({offer.table for offer in all_offers}):
        offers = select_offers(all_offers, name)
        examples = {member: offer.examples for member, offer in offers.items()}
        persons = {member: offer.persons for member, offer in offers.items() if offer.persons}
        offered = {member: dictionary for member, dictionary in published.items() if member in offers}
        tables.append(SharedTable(name, examples, persons, _select_dictionaries(store, members, offered, name)))
    return tables


def find_shared_table(store: Store, members: Members, name: str | None) -> SharedTable:
    """Return the offers of one name, or the default tables; raises RequestError if nobody offers it."""
    tables = {table.name: table for table in list_shared_tables(store, members)}
    if name not in tables:
        offered = ", ".join(name for name in tables if name) or "none"
        raise RequestError("table", f"expected a table that members of {members.consortium} offer ({offered})")
    return tables[name]


def read_common_columns(store: Store, members: Members, name: str | None) -> Dictionary:
    """Return the dictionary of the columns that all members' dictionaries have; raises FedbucketError."""
    table = find_shared_table(store, members, name)
    if not table.dictionaries:
        problem = f"no member has published a dictionary for this table: each runs `{table.publish_command}`"
        raise SettingsError(members.consortium, [problem])
    dictionary = combine_dictionaries(f"the dictionaries of {members.consortium}", table.dictionaries)
    notices = list(dictionary.notices)
    if table.undescribed:
        sentence = f"No dictionary shows whether {join_first_few(table.undescribed, _MAX_LISTED)} have these columns."
        notices.append(Notice("unlike-dictionary", sentence, remedy=f"Ask them to run `{table.publish_command}`."))
        # Their codes are unknown, and another member's missing code can be a value of theirs.
        entries = {name: replace(entry, missing_codes=()) for name, entry in dictionary.entries.items()}
        dictionary = replace(dictionary, entries=entries)
    notices += warn_of_unknown_codes([*table.without_codes, *table.undescribed])
    sizes = {**table.examples, **table.persons} if dictionary.person else table.examples
    return replace(dictionary, examples=sizes, table=name, notices=tuple(notices))


def open_dictionary(source: str | Path, table: str | None = None, consortium: str | None = None) -> Dictionary:
    """Return the dictionary in a file or, for a shared bucket's URL, the members' common columns.

    Args:
        table: the members' offered table, or the resource of a Frictionless data package.
    """
    if isinstance(source, str) and "://" in source:
        store = open_shared(source)
        return read_common_columns(store, find_consortium(store, consortium), table or None)
    if consortium is not None:
        raise RequestError("dictionary", f"expected the shared bucket's URL with a consortium, got the file {source}")
    return read_dictionary(Path(source).expanduser(), table)


def check_dictionaries(store: Store, members: Members, settings: FederationSettings) -> Iterator[Notice]:
    """Yield the differences between a study's columns and the dictionaries of its members.

    Raises:
        SettingsError: a private study would read a member's labelled values as missing.
    """
    if settings.table is None or settings.study is None:
        return
    published = read_dictionaries(store, members)
    on_roster = {member: dictionary for member, dictionary in published.items() if member in settings.roster}
    dictionaries = _select_dictionaries(store, members, on_roster, settings.study.table)
    unread_labels = list(_describe_unread_labels(settings.table, dictionaries)) if settings.uses_dp else []
    if unread_labels:
        raise SettingsError(settings.name, unread_labels)
    yield from compare_with_study(settings.table, dictionaries)
    yield from warn_of_unknown_codes([member for member, own in dictionaries.items() if not own.has_codes])


def _describe_unread_labels(table: Table, dictionaries: Mapping[str, Dictionary]) -> Iterator[str]:
    """Yield a problem for each number whose labels the study lacks, with the setting that lists them."""
    entries = {
        member: {name_key(name): entry for name, entry in dictionary.entries.items()}
        for member, dictionary in dictionaries.items()
    }
    for name, column in table.columns.items():
        if not isinstance(column, Numeric):
            continue
        labels = dict(column.level_labels)
        listed_numbers = set(map(parse_number, labels))
        members = []
        for member, by_key in entries.items():
            entry = by_key.get(name_key(name))
            unread = find_unread_labels(name, column, entry.level_labels, FileFormat()) if entry else {}
            # A code has one label in a study, so another wording is for the member to settle when it approves.
            unlisted = {code: label for code, label in unread.items() if parse_number(code) not in listed_numbers}
            if unlisted:
                labels |= unlisted
                members.append(member)
        if members:
            yield (
                f"table.columns.{name}: lacks labels that are in the dictionary of "
                f"{join_first_few(members, _MAX_LISTED)}, and a private study reads an unknown label as missing: set "
                f"`level_labels = {toml_value(labels)}`, or list those that are no answers in `missing_codes`"
            )


def warn_of_unknown_codes(members: Sequence[str]) -> Iterator[Notice]:
    """Yield a warning if there are members whose labels and missing codes are unknown."""
    if members:
        yield Notice(
            "unlike-dictionary",
            f"The labels and missing codes of {join_first_few(members, _MAX_LISTED)} are unknown.",
            "A code may mean something else there, and a missing code such as 999 may be read as a value.",
            "Ask them to upgrade fedbucket, and to publish their dictionaries again.",
        )


def _select_dictionaries(
    store: Store, members: Members, published: Mapping[str, MemberDictionary], table: str | None
) -> dict[str, Dictionary]:
    dictionaries = {}
    for member, dictionary in published.items():
        codes = read_codes(store, members, dictionary)
        table_codes = codes.find_columns(table) if codes else None
        with suppress(TaskError):  # it does not describe this table, or fedbucket did not write it
            dictionaries[member] = read_published_columns(member, dictionary.find_columns(table), table_codes)
    return dictionaries
