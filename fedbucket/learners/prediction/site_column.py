"""Find the column that names each row's site, among the columns of a table that a model does not read.

A study records such a column only if it was divided from one table. Any other is recognised by its values.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Table
from fedbucket.tables.formats.normalising import level_key, name_key
from fedbucket.tables.formats.sources import read_names, read_raw
from fedbucket.wording import make_id

SAMPLED_ROWS = 2000
_MAX_OTHER_SHARE = 0.5  # the share of a column's distinct values that may name no site of the model
_SITE_HEADING = re.compile(r"(?i)site|client|cent(er|re)|hospital|clinic")


def find_client(name: str, sites: Collection[str]) -> str | None:
    """Return the id among `sites` that a site's name stands for, such as "sao-paulo" for "São Paulo"."""
    spellings = (name, make_id(level_key(name)), make_id(name))
    return next((spelling for spelling in spellings if spelling in sites), None)


def list_other_columns(table: Table, names: Sequence[str]) -> list[str]:
    """Return the names that occur once, and are not among the study's columns."""
    used = {name_key(name) for name in (*table.columns, *table.inputs)}
    return [name for name, times in Counter(names).items() if times == 1 and name_key(name) not in used]


def choose_site_column(
    samples: Mapping[str, Sequence[str]], identify: Callable[[str], str | None], recorded: str | None = None
) -> str | None:
    """Return the one column whose values name the model's sites; None if there is none, or if the choice is open.

    Args:
        samples: some cells of each column.
        identify: returns the client that a cell names, or None.
        recorded: the study's `table.site_column`, which is chosen whatever its values.
    """
    for name in samples:
        if recorded is not None and name_key(name) == name_key(recorded):
            return name
    candidates = [name for name, cells in samples.items() if _names_sites(name, cells, identify)]
    if len(candidates) > 1:
        candidates = [name for name in candidates if _SITE_HEADING.search(name)]
    if len(candidates) > 1:  # such as "hospital" and "referring hospital"
        candidates = [name for name in candidates if _SITE_HEADING.fullmatch(name)]
    return candidates[0] if len(candidates) == 1 else None


def find_file_column(source: str | Path, table: Table, sites: Collection[str]) -> str | None:
    """Return a file's site column, judged by its first block of rows."""
    if not sites:
        return None
    names = list_other_columns(table, read_names(source))
    return choose_site_column(_sample_columns(source, names), partial(find_client, sites=sites), table.site_column)


def _sample_columns(source: str | Path, names: Sequence[str]) -> dict[str, list[str]]:
    """Return the distinct cells of the first block. A column that cannot be read is no reason to refuse the file."""
    if not names:
        return {}
    try:
        with closing(read_raw(source, names)) as blocks:  # type: ignore[type-var]
            first = next(blocks, None)
            return {name: cells.distinct()[0][:SAMPLED_ROWS] for name, cells in first.columns.items()} if first else {}
    except TaskError:
        headed = [name for name in names if _SITE_HEADING.search(name)]
        return _sample_columns(source, headed) if len(headed) < len(names) else {}


def _names_sites(heading: str, cells: Sequence[str], identify: Callable[[str], str | None]) -> bool:
    clients = [identify(cell) for cell in set(cells) if level_key(cell)]
    known = [client for client in clients if client is not None]
    if not known:
        return False
    if _SITE_HEADING.search(heading):
        return True
    could_be_chance = all(client.isdigit() or len(client) == 1 for client in known)  # as a count or a grade would
    return not could_be_chance and clients.count(None) <= _MAX_OTHER_SHARE * len(clients)
