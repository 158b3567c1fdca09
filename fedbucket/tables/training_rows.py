"""A file's training rows together with the person of each, for cross-validation."""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedbucket.exchange.settings import Table
from fedbucket.tables.columns import Columns
from fedbucket.tables.encoding import Splitter
from fedbucket.tables.parsing import read_blocks


def read_training_rows(path: str | Path, table: Table, holdout_key: bytes = b"") -> tuple[Columns, NDArray[np.int64]]:
    """Return the training rows in the file's order, each with weight 1, and the index of each row's person.

    Without a person column, every row counts as a person of its own.
    """
    splitter = Splitter(table, path, holdout_key)
    for block in read_blocks(path, table, table.read_columns):
        splitter.add(block)
    is_training = ~splitter.held_out()
    persons = np.arange(len(is_training)) if table.person is None else splitter.persons()
    return Columns(splitter.parsed(), np.ones(len(is_training))).take(is_training), persons[is_training]
