"""Choose the member's table that `join` or `offer` works on, and edit the unsaved client.toml (a `Draft`) to match.

A table has a *name* in client.toml, and studies ask for it by a *label*. Its setting `dataset` names its ledger.

Neither command changes a table that anything else uses: another consortium, another offer or an agreement.
"""

from collections.abc import Collection
from dataclasses import replace

import tomlkit

from fedbucket.client.consortium.bindings import is_same_source
from fedbucket.protocol.errors import LedgerError, SettingsError
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.studies.members.joining import Draft, find_membership_section, locate_data

_LONGEST_STEM = 58  # a table's name has at most 63 characters, and this leaves room for a number


def choose_table(draft: Draft, consortium: str, label: str | None, data: str | None, dataset: str | None) -> Draft:
    """Select the table with these data and this ledger, and return the draft. The table is added or changed if needed.

    Args:
        label: the name by which studies ask for the table; None for the studies that name no table.
        data, dataset: the options --data and --dataset. None keeps the value of the label's current table. An empty
            `data` is stored as it is, for a site whose own script reads the data.

    Raises:
        SettingsError: the label has no table yet, and `data` is None.
        LedgerError: these data would get a second ledger.
    """
    settings = draft.settings
    tables = settings.list_tables()
    current_name = _find_current_table(settings, consortium, label)
    if data == "":
        source = ""
    elif data is not None:
        source = locate_data(draft, data)
    else:
        if not current_name and label in tables:  # the label is not offered yet, but a table has that name
            current_name = label
        if current_name is None:
            raise SettingsError("--data", [f"is missing: {draft.path} has no table {label!r} yet"])
        source = tables[current_name].data

    # 1. Select a table that already has these data and this ledger, preferably the current one.
    with_same_data = [name for name, table in tables.items() if is_same_source(draft.folder, table.data, source)]
    matches = [name for name in with_same_data if dataset in (None, tables[name].dataset)]
    if current_name is not None and current_name in matches:
        return replace(draft, table=current_name)
    if matches:
        return replace(draft, table=matches[0])

    # 2. Change the current table, if nothing else uses it and no other table has these data. A `dataset` of None
    # leaves its ledger as it is.
    is_in_other_table = any(name != current_name for name in with_same_data)
    if (
        current_name is not None
        and not is_in_other_table
        and not _is_used_elsewhere(settings, current_name, use=(consortium, label), dataset=dataset)
    ):
        return replace(draft, table=current_name).with_table_values({"data": source, "dataset": dataset})

    # 3. Add a table, unless these data already have another ledger.
    if with_same_data:  # step 1 found no match, so their ledger differs from `dataset`
        name = with_same_data[0]
        raise LedgerError(
            f"{source} is the table {name!r}, whose ledger is {tables[name].dataset!r}. Another ledger would "
            "grant a second budget for the same persons. Nothing was changed"
        )
    ledger = dataset or tables[current_name or DEFAULT_TABLE].dataset
    if ledger == settings.dataset:
        ledger = None  # the default needs no setting
    new_name = _choose_free_name(label or consortium, tables)
    return replace(draft, table=new_name).with_table_values({"data": source, "dataset": ledger})


def assign_table(draft: Draft, consortium: str, label: str | None) -> Draft:
    """Map `label` to the draft's table in a consortium. Without a label, make that table the consortium's default."""
    document = tomlkit.parse(draft.text)
    membership = find_membership_section(document, consortium)
    if label is not None:
        if "tables" not in membership:
            membership["tables"] = tomlkit.inline_table()
        membership["tables"][label] = draft.table
    elif membership.get("default_table", DEFAULT_TABLE) != draft.table:
        membership["default_table"] = draft.table
    else:
        return draft
    return replace(draft, text=tomlkit.dumps(document))


def unassign_table(draft: Draft, consortium: str, label: str) -> Draft:
    """Remove `label` from a consortium's offered tables. The table's own settings stay."""
    document = tomlkit.parse(draft.text)
    membership = find_membership_section(document, consortium)
    membership.get("tables", {}).pop(label, None)
    return replace(draft, text=tomlkit.dumps(document))


def ask_about_persons(before: ClientSettings | None, draft: Draft) -> str | None:
    """Return a prompt to confirm that the tables on one ledger identify persons in the same way.

    Return None if the draft's table has no person column, if its column and ledger are the same as in `before`, or
    if no other table on that ledger has a person column.
    """
    selected = draft.table_settings
    if selected.person is None:
        return None
    tables = draft.settings.list_tables()
    earlier = before.list_tables().get(draft.table) if before else None
    if earlier is not None and earlier.person == selected.person and earlier.dataset == selected.dataset:
        return None
    others = [
        f"{table.person!r} in the table {name!r}"
        for name, table in tables.items()
        if name != draft.table and table.dataset == selected.dataset and table.person is not None
    ]
    if not others:
        return None
    return (
        f"The tables share the ledger {selected.dataset!r}. Does {selected.person!r} identify the same persons as "
        f"{' and '.join(others)}, with exactly one ID per person?"
    )


def _find_current_table(settings: ClientSettings, consortium: str, label: str | None) -> str | None:
    """Return the name of the table that `label` currently maps to; None if the label is not offered."""
    membership = settings.membership_of(consortium)
    if membership is None:
        return DEFAULT_TABLE if label is None else None
    if label is None:
        return membership.default_table or DEFAULT_TABLE
    return membership.tables.get(label)


def _is_used_elsewhere(settings: ClientSettings, name: str, use: tuple[str, str | None], dataset: str | None) -> bool:
    """Return whether changing the table `name` would affect another use of it, or another table's budget.

    Args:
        use: the consortium and the label for which the table is changed.
        dataset: the table's new ledger; None if that stays.
    """
    if settings.state is None and not settings.consortium:  # a client.toml for local runs only, which approved nothing
        return False
    if any(other_use != use for other_use in _list_uses(settings, name)):
        return True
    # Stand-alone federations, whose agreements name a parent, read the default table.
    if name == DEFAULT_TABLE and any(agreement.parent for agreement in settings.agreement):
        return True

    ledger = settings.with_table(name).dataset
    if dataset in (None, ledger):
        return False
    # Moving the table that declares a ledger's budget would take that budget from the ledger's other tables.
    ledgers = [table.dataset for table in settings.list_tables().values()]
    is_ledger_shared = ledgers.count(ledger) > 1
    holds_budget = name == DEFAULT_TABLE or settings.tables[name].budget is not None
    return holds_budget and is_ledger_shared


def _list_uses(settings: ClientSettings, name: str) -> list[tuple[str, str | None]]:
    """Return each (consortium, label) that maps to the table `name`. The label is None where it is the default."""
    uses: list[tuple[str, str | None]] = []
    for membership in settings.consortium:
        default_table = membership.default_table or DEFAULT_TABLE
        if default_table == name:
            uses.append((membership.name, None))
        for label, table in membership.tables.items():
            if table == name:
                uses.append((membership.name, label))
    return uses


def _choose_free_name(stem: str, taken_names: Collection[str]) -> str:
    name = stem
    number = 1
    while name in taken_names:
        number += 1
        name = f"{stem[:_LONGEST_STEM]}-{number}"
    return name
