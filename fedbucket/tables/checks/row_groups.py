"""The counts of `checking.check` that compare rows with each other: duplicates, the hold-out split and quartiles.

They cover every row. A streamed table is counted block by block, but the digests of its texts or images stay in memory.
"""

from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np

from fedbucket.protocol.settings import Numeric, Table
from fedbucket.tables.blocks.table import open_rows
from fedbucket.tables.blocks.tally import Tally, find_ranked, hash_texts
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.rows.encoding import Splitter, select_rows
from fedbucket.tables.rows.holdout import hash_rows_by_key, text_code
from fedbucket.tables.rows.parsing import ParsedCells

_QUARTILES = np.array([0.25, 0.5, 0.75])


class RowGroups:
    """Counts the training and held-out rows, the identical rows, and the quartiles.

    Args:
        is_streamed: whether to count and discard each block at once, instead of keeping all rows until `summarise`.
    """

    def __init__(self, source: str | Path, table: Table, holdout_key: bytes, is_streamed: bool) -> None:
        self._source = source
        self._table = table
        self._holdout_key = holdout_key
        self._is_streamed = is_streamed
        self._splitter = Splitter(table, source, holdout_key)
        self._persons = [np.empty(0, np.int64)]  # the hashed person ids of the splitter's rows, one array per block
        self._num_rows = 0
        self._num_held_out = 0
        self._contents: Counter[bytes] = Counter()  # how often each text or image occurs, by its digest
        self._row_hashes = Tally(source)
        self._trained_persons = Tally(source)
        # Quartiles let the user compare a column with its agreed unit or plausible range. Other columns need none.
        numeric_columns = {name: column for name, column in table.columns.items() if isinstance(column, Numeric)}
        self._numbers: dict[str, Tally] = {}
        for name, column in numeric_columns.items():
            if column.unit or column.plausible:
                self._numbers[name] = Tally(source)

    def add(self, block: Block) -> None:
        """Count the next rows."""
        table = self._table
        self._splitter.add(block)
        # The older reading rules (version 1) compare rows as text. Otherwise `_count_split` hashes the parsed values.
        if table.version == 1:
            rows = zip(*(block[name] for name in table.columns), strict=True)
            self._row_hashes.add(np.fromiter(map(hash, rows), np.int64))
        identifiers = block[table.person] if table.person else None
        if isinstance(identifiers, ParsedCells):  # true whenever the table has a person column
            # `keys` are the block's distinct ids, and `key_indices` has each row's position among them.
            person_indices = identifiers.key_indices[select_rows(table, block)]
            self._persons.append(hash_texts(identifiers.keys)[person_indices])
        if self._is_streamed:
            self._count_split()

    def summarise(self) -> dict[str, Any]:
        """Return the counts as fields of `Checked`."""
        if not self._is_streamed:
            self._count_split()
        most_identical = self._row_hashes.summarise().largest
        held_out = self._num_held_out
        if most_identical > 1 and self._is_streamed and self._splits_identical_rows():
            # The count by blocks may be wrong, because copies of a row can lie in different blocks. Count again.
            with open_rows(self._source, self._table, holdout_key=self._holdout_key) as rows:
                held_out = rows.counts.held_out
        trained_persons = None
        if self._table.person:
            trained_persons = self._trained_persons.summarise().distinct
        return {
            "trained": self._num_rows - held_out,
            "held_out": held_out,
            "trained_persons": trained_persons,
            "alike": most_identical,
            "contents": dict(self._contents),
            "quartiles": {name: _find_quartiles(numbers) for name, numbers in self._numbers.items() if numbers.total},
        }

    def _splits_identical_rows(self) -> bool:
        """Return whether one of two identical rows may be held out while the other is trained on.

        A row's assignment then depends on how many copies precede it in the whole table, so splitting each block
        separately would give a wrong count. With a person column, all rows of a person stay together.
        """
        table = self._table
        # The rule "secret" splits by the site's key. Without that key, the split is not the study's real one anyway, so
        # an exact count is not needed.
        is_real_split = table.holdout != "secret" or bool(self._holdout_key)
        return is_real_split and table.holds_out_rows and table.person is None

    def _count_split(self) -> None:
        """Add the splitter's rows to the counts, and replace it with an empty splitter."""
        table = self._table
        is_held_out = self._splitter.held_out()
        parsed = self._splitter.parsed()
        self._num_rows += len(is_held_out)
        self._num_held_out += int(is_held_out.sum())
        # An empty text and an unreadable image have an empty digest.
        self._contents.update(digest for digest in self._splitter.contents() if digest)
        if table.person:
            self._trained_persons.add(np.concatenate(self._persons)[~is_held_out])
        # Hash the texts or image paths that an encoder reads. The study leaves out rows in which they are empty, so
        # such rows do not count as duplicates.
        for name in table.embedded:
            has_input = np.array([bool(cell) for cell in parsed[name]], np.bool_)
            parsed[name] = np.array([text_code(cell) for cell in parsed[name]])
            parsed = {column: values[has_input] for column, values in parsed.items()}
        if table.version > 1:
            self._row_hashes.add(hash_rows_by_key(list(parsed.values()), self._holdout_key))
        for name, numbers in self._numbers.items():
            numbers.add(parsed[name][~np.isnan(parsed[name])])
        self._splitter = Splitter(table, self._source, self._holdout_key)
        self._persons = [np.empty(0, np.int64)]


def _find_quartiles(numbers: Tally) -> tuple[float, ...]:
    ranks = np.round(_QUARTILES * (numbers.total - 1))
    return tuple(find_ranked(numbers, ranks).tolist())
