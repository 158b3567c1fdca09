"""The options with which a site reads its table, and the binary layout of a row while a large table is partitioned.

A table that is too large for memory is first divided into temporary files, the *partitions*. They are then converted to
*blocks*, the files of parsed rows that a study reads one at a time.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.settings import Category, Table
from fedbucket.tables.rows.columns import Split, read_split

# A record stores a row as 64-bit words: the four fields at these indices, then the bits of the parsed cells from
# `FIRST_CELL` on. If `RowPlan.holds_out_by_content` is true, a hash of each categorical cell's text follows, because
# the choice of held-out rows depends on that text, and a parsed cell has only the level's index.
STATUS = 0  # whether the row is used, or why it is left out; see `left_out.find_statuses`
IS_HELD_OUT = 1
PERSON = 2  # from the study's column `table.person`
OWN_PERSON = 3  # from the site's own person column, `RowPlan.own_person`; 0 for a row without an identifier
FIRST_CELL = 4

WORD_BYTES = 8
_FORMAT_VERSION = 1  # the version of the block files; a change makes every client rebuild them


@dataclass(frozen=True)
class RowPlan:
    """How a site reads its table. All fields but `partition_key` are arguments of `read_split`.

    Attributes:
        per_person: give each of a person's k rows the weight 1/k.
        with_persons: return each row's person index, even if the model does not need it.
        holdout_key: the secret that decides which rows are held out.
        own_person: the person column in the site's own settings. The study's person column is `table.person`.
        partition_key: the key of the hash that assigns rows to partitions.
    """

    table: Table
    per_person: bool = False
    with_persons: bool = False
    holdout_key: bytes = field(default=b"", repr=False)
    own_person: str | None = None
    partition_key: bytes = field(default=b"", repr=False)

    def read(self, source: str | Path) -> Split:
        """Return all rows in memory."""
        return read_split(
            source,
            self.table,
            self.per_person,
            with_persons=self.with_persons,
            holdout_key=self.holdout_key,
            own_person=self.own_person,
        )

    @property
    def digest(self) -> str:
        """A digest of the plan and the file format. Together with the data, they determine the blocks' content."""
        fields = vars(self) | {"table": self.table.to_bytes()}
        return sha256(repr([_FORMAT_VERSION, fields]).encode())

    @property
    def wanted(self) -> list[str]:
        """The columns to read."""
        columns = list(self.table.read_columns)
        if self.own_person:
            columns.append(self.own_person)
        return list(dict.fromkeys(columns))

    @property
    def cell_types(self) -> dict[str, type[Any]]:
        """The type of each agreed column, in the order of their names."""
        types: dict[str, type[Any]] = {}
        for name in sorted(self.table.columns):
            is_category = isinstance(self.table.columns[name], Category)
            types[name] = np.int32 if is_category else np.float64
        return types

    @property
    def categories(self) -> list[str]:
        """The sorted names of the categorical columns."""
        return [name for name, dtype in self.cell_types.items() if dtype is np.int32]

    @property
    def keeps_persons(self) -> bool:
        """Whether the rows are returned with each row's person index."""
        if self.table.needs_persons:
            return True
        return self.with_persons and self.table.person is not None

    @property
    def groups_persons(self) -> bool:
        """Whether all rows of a person must be in the same block."""
        return self.table.person is not None or self.own_person is not None

    @property
    def holds_out_by_content(self) -> bool:
        """Whether a hash of a row's cells, instead of its person, decides if the row is held out.

        Identical rows are numbered to tell them apart, so they must be in the same partition.
        """
        return self.table.holds_out_rows and self.table.person is None

    @property
    def record_width(self) -> int:
        """The number of 64-bit words in a record."""
        text_hashes = len(self.categories) if self.holds_out_by_content else 0
        return FIRST_CELL + len(self.table.columns) + text_hashes

    @property
    def disk_per_row(self) -> int:
        """A row's maximum disk space in bytes. While blocks are built, it may be in both a partition and a block."""
        return 2 * WORD_BYTES * self.record_width
