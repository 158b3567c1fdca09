"""Refuse a new private study that lists two spellings of one value, unless all its sites keep them apart.

Sites read twins such as 1 and 1.0 alike, whatever the study lists. They tell 250.1 from 250.10 only if they have
declared such codes themselves.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from fedbucket.client.table_choice import select_table
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.dictionaries import read_dictionaries
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.stores import Store, exists
from fedbucket.tables.detect.file_section import column_heading
from fedbucket.tables.dictionaries.publication import list_exact_columns
from fedbucket.tables.formats.normalising import name_key
from fedbucket.tables.rows.respelling import keeps_padding
from fedbucket.tables.schema.twin_codes import list_padded_levels, warn_of_twin_levels
from fedbucket.wording import join_first_few

_REASON = "table.columns: Differential privacy cannot keep two spellings of one value apart."


def require_distinct_levels(
    store: Store, settings: FederationSettings, clients: Mapping[str, ClientSettings] | None = None
) -> None:
    """Raise SettingsError if a new private study lists two levels that some site would read as one.

    Args:
        clients: the sites' own settings, in a local run. Otherwise their published dictionaries decide.
    """
    if not settings.uses_dp:
        return
    problems = [f"{_REASON} {notice}" for notice in warn_of_twin_levels(settings)]
    problems += _describe_padded_levels(store, settings, clients)
    if problems and not exists(store, str(keys.Settings(settings.name))):
        raise SettingsError(settings.name, problems)


def _describe_padded_levels(
    store: Store, settings: FederationSettings, clients: Mapping[str, ClientSettings] | None
) -> Iterator[str]:
    pairs = list_padded_levels(settings.table) if settings.table else {}
    if not pairs:
        return
    declares = _read_dictionaries(store, settings) if clients is None else partial(_declares, clients, settings)
    for name, (short, long) in pairs.items():
        silent = [client for client in settings.roster if not declares(client, name)]
        if not silent:
            continue
        remedy = "have each member publish a dictionary with such levels, or put a letter before every code"
        if clients is not None:
            remedy = f"declare `exact_codes = true` in {column_heading(name)} of each site's client.toml"
        yield (
            f"{_REASON} {name!r} has {short!r} and {long!r}, which {join_first_few(silent)} would read as one level: "
            f"if they differ, {remedy}. Otherwise, list only one of them."
        )


def _declares(clients: Mapping[str, ClientSettings], settings: FederationSettings, client: str, name: str) -> bool:
    return keeps_padding(name, None, select_table(clients[client], settings).file or FileFormat())


def _read_dictionaries(store: Store, settings: FederationSettings) -> Callable[[str, str], bool]:
    """Return a function that tells whether a member's dictionary declares a column's codes."""
    consortium = keys.consortium_of(settings.name)
    declared = set()
    if consortium is not None and settings.study is not None:
        members = read_members(store, consortium, settings.study.members_sha256)
        for member, dictionary in (read_dictionaries(store, members) if members else {}).items():
            declared |= {(member, key) for key in list_exact_columns(dictionary.find_columns(settings.study.table))}
    return lambda client, name: (client, name_key(name)) in declared
