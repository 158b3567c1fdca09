"""Read a file's rows for a site's local-only models: the training rows with their persons, or a whole test set."""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.columns import Columns, Split, join_columns, read_split
from fedbucket.tables.rows.encoding import Splitter
from fedbucket.tables.rows.parsing import read_blocks


def read_training_rows(
    path: str | Path,
    table: Table,
    holdout_key: bytes = b"",
    own_person: str | None = None,
    *,
    with_held_out: bool = False,
) -> tuple[Columns, NDArray[np.int64]]:
    """Return the training rows in the file's order, each with weight 1, and the index of each row's person.

    Args:
        holdout_key: the secret that decides which rows are held out.
        own_person: the person column in the site's own settings. It is used only if the study names no person column.
            A row without an identifier in it counts as a separate person.
        with_held_out: whether to append the held-out rows to the training rows.
    """
    own_person = None if table.person else own_person
    split = read_split(path, table, with_persons=True, holdout_key=holdout_key, own_person=own_person)
    return list_training_rows(split, with_held_out)


def list_training_rows(split: Split, with_held_out: bool = False) -> tuple[Columns, NDArray[np.int64]]:
    """Return a split's training rows, each with weight 1, and the index of each row's person."""
    parts = [split.training, split.held_out] if with_held_out else [split.training]
    rows = join_columns(parts)
    person_indices = [part.persons for part in parts if part.persons is not None]
    if person_indices:
        persons = np.concatenate(person_indices)
    else:
        persons = np.arange(len(rows))  # each row is a separate person
    if rows.own_persons is not None:  # codes from the person column in the site's own settings
        # A person's index is the position of their first row. A row without an identifier keeps its index from above.
        _, first_rows, person_of_row = np.unique(rows.own_persons, return_index=True, return_inverse=True)
        lacks_identifier = rows.own_persons == 0
        persons = np.where(lacks_identifier, persons, first_rows[person_of_row])
    return Columns(rows.values, weights=np.ones(len(rows))), persons


def read_all_rows(path: str | Path, table: Table) -> Columns:
    """Return the rows of a test set in the file's order. It needs no person column."""
    table = table.model_copy(update={"person": None})
    splitter = Splitter(table, path)  # needs no hold-out key, because the split is not used
    for block in read_blocks(path, table, table.read_columns):
        splitter.add(block)
    parsed = splitter.parsed()
    return Columns(parsed, weights=np.ones(len(parsed[table.target])))
