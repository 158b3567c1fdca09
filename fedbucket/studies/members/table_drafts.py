"""Which of a member's tables `join` or `offer` works on, and the changes to its client.toml.

Neither command changes a table that anything else uses: another consortium, another offer or an agreement.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from typing import Any

import tomlkit

from fedbucket.client.consortium.bindings import is_same_source
from fedbucket.protocol.errors import LedgerError, SettingsError
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.studies.members.joining import Draft, locate_data

_LONGEST_STEM = 58  # characters of a table's name before a number, of at most 63


def choose_table(draft: Draft, consortium: str, label: str | None, data: str | None, dataset: str | None) -> Draft:
    """Return the draft about the table with these data and this ledger, which is added or changed if need be.

    Args:
        label: the name that studies give; None for the studies that name no table.
        data, dataset: as a person has given them; None keeps those of the table that answers now.

    Raises:
        SettingsError: no table answers yet, and there are no `data`.
        LedgerError: these data would get a second ledger.
    """
    settings = draft.settings
    source = data and locate_data(draft, data)
    tables = settings.list_tables()
    current = _find_current(settings, consortium, label)
    if source is None:
        current = current or (label if label in tables else None)
        if current is None:
            raise SettingsError("--data", [f"is missing: {draft.path} has no table {label!r} yet"])
        source = tables[current].data
    same = [name for name, table in tables.items() if is_same_source(draft.folder, table.data, source)]
    for name in sorted(same, key=lambda name: name != current):
        if dataset in (None, tables[name].dataset):
            return replace(draft, table=name)
    is_free = current is not None and not _is_used_elsewhere(settings, current, (consortium, label), dataset)
    if same and not (is_free and same == [current]):
        raise LedgerError(
            f"{source} is the table {same[0]!r}, whose ledger is {tables[same[0]].dataset!r}. Another ledger would "
            "grant a second budget for the same persons. Nothing was changed"
        )
    if current is not None and is_free:
        return replace(draft, table=current).with_table_values({"data": source, "dataset": dataset})
    ledger = dataset or tables[current or DEFAULT_TABLE].dataset
    added = replace(draft, table=next(name for name in _list_names(label or consortium) if name not in tables))
    return added.with_table_values({"data": source, "dataset": None if ledger == settings.dataset else ledger})


def assign_table(draft: Draft, consortium: str, label: str | None) -> Draft:
    """Return the draft whose table answers a consortium's studies with this label, or those without one."""
    document = tomlkit.parse(draft.text)
    membership = _find_section(document, consortium)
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
    """Return the draft in which no table answers to a label. The table itself stays."""
    document = tomlkit.parse(draft.text)
    _find_section(document, consortium).get("tables", {}).pop(label, None)
    return replace(draft, text=tomlkit.dumps(document))


def ask_about_persons(before: ClientSettings | None, draft: Draft) -> str | None:
    """Return what a new person column declares about the other tables of its ledger; None if nothing."""
    own = draft.own
    tables = draft.settings.list_tables()
    earlier = before.list_tables().get(draft.table) if before else None
    if own.person is None or (earlier is not None and (earlier.person, earlier.dataset) == (own.person, own.dataset)):
        return None
    others = [
        f"{table.person!r} in the table {name!r}"
        for name, table in tables.items()
        if name != draft.table and table.dataset == own.dataset and table.person is not None
    ]
    if not others:
        return None
    return (
        f"The tables share the ledger {own.dataset!r}. Does {own.person!r} identify the same persons as "
        f"{' and '.join(others)}, each by one value?"
    )


def _find_current(settings: ClientSettings, consortium: str, label: str | None) -> str | None:
    membership = settings.membership_of(consortium)
    if label is None:
        return (membership and membership.default_table) or DEFAULT_TABLE
    if membership:
        return membership.tables.get(label)
    return None


def _is_used_elsewhere(settings: ClientSettings, name: str, use: tuple[str, str | None], dataset: str | None) -> bool:
    """Return whether changing a table would affect more than one use of it, or another table's ledger."""
    if settings.state is None and not settings.consortium:  # a trial's settings, under which nothing was approved
        return False
    uses = {(each.name, None): each.default_table or DEFAULT_TABLE for each in settings.consortium}
    offered = {(each.name, label): own for each in settings.consortium for label, own in each.tables.items()}
    if any(own == name and other != use for other, own in (*uses.items(), *offered.items())):
        return True
    if name == DEFAULT_TABLE and any(agreement.parent for agreement in settings.agreement):
        return True
    ledgers = [table.dataset for table in settings.list_tables().values()]
    own_ledger = settings.with_table(name).dataset
    holds_budget = name == DEFAULT_TABLE or settings.tables[name].budget is not None
    return dataset not in (None, own_ledger) and holds_budget and ledgers.count(own_ledger) > 1


def _list_names(wanted: str) -> Iterator[str]:
    yield wanted
    yield from (f"{wanted[:_LONGEST_STEM]}-{number}" for number in count(2))


def _find_section(document: Any, consortium: str) -> Any:
    return next(section for section in document["consortium"] if section["name"] == consortium)
