"""Select the table that a client uses for a federation, and check the column that identifies its persons."""

from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused, SettingsError
from fedbucket.protocol.settings import ClientSettings, FederationSettings, FileFormat
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.tables.formats.normalising import name_key


def find_table_name(client: ClientSettings, settings: FederationSettings) -> str | None:
    """Return the client's own name for the table that a study uses.

    A study asks for a table by a label. The label is looked up only in the member's `tables` for this consortium, so a
    study cannot select a table that was not offered. Return None if the label is not listed there.
    """
    membership = client.membership_of(keys.consortium_of(settings.name))
    if membership is None or settings.study is None:  # not a consortium's study
        return DEFAULT_TABLE
    if settings.study.table is None:
        return membership.default_table or DEFAULT_TABLE
    return membership.tables.get(settings.study.table)


def select_table(client: ClientSettings, settings: FederationSettings) -> ClientSettings:
    """Return the client's settings with a federation's table selected; raises ConsentRefused if it has none."""
    name = find_table_name(client, settings)
    if name is None:
        label = settings.study.table if settings.study else None
        raise ConsentRefused(
            f"{settings.name} asks for the table {label!r}, which {client.id} does not offer to this consortium. To "
            f"offer one, run `fedbucket offer client.toml --table {label} --data PATH`"
        )
    return client.with_table(name)


def select_named_table(client: ClientSettings, name: str) -> ClientSettings:
    """Return the client's settings with the table from `--table` selected; raises SettingsError if it is unknown."""
    if name not in client.list_tables():
        raise SettingsError("--table", [f"expected one of {', '.join(client.list_tables())}, got {name!r}"])
    return client.with_table(name)


def is_own_person(client: ClientSettings, column: str) -> bool:
    """Return whether the client has itself declared that this column identifies a person."""
    return client.person is not None and _key_in_file(client.file, column) == _key_in_file(client.file, client.person)


def describe_other_person(client: ClientSettings, settings: FederationSettings) -> str | None:
    """Return an objection if a federation identifies persons by another column than the client has declared."""
    column = settings.table.person if settings.table else None
    if column is None or client.person is None or is_own_person(client, column):
        return None
    return f"table.person is {column!r}, but {client.id} identifies a person by the column {client.person!r} (person)"


def list_same_persons(client: ClientSettings) -> frozenset[str]:
    """Return the normalised names of the person columns of all tables that share the selected table's ledger.

    A column that the `[file]` section of client.toml renames is included under both names. The set is empty if the
    selected table declares no person column.
    """
    if client.person is None:
        return frozenset()
    tables = client.list_tables()
    ledger = tables[client.table_name].dataset
    names = set()
    for table in tables.values():
        if table.dataset != ledger or table.person is None:
            continue
        person_key = _key_in_file(table.file, table.person)
        names.add(person_key)
        file_format = table.file or FileFormat()
        for agreed_name in file_format.columns:
            if _key_in_file(file_format, agreed_name) == person_key:
                names.add(name_key(agreed_name))
    return frozenset(names)


def _key_in_file(file_format: FileFormat | None, name: str) -> str:
    """Return the normalised name of a column in the client's file, after any renaming in `[file]`."""
    column = (file_format or FileFormat()).column(name)
    return name_key(column.name or name)
