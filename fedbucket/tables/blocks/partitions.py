"""Divide a large table's rows among temporary files, the *partitions*, and convert those to blocks for `building.py`.

A partition stores each row as a *record* of 64-bit words, whose layout is defined in `plan.py`. A hash assigns all rows
of a person to the same partition. In a table without persons, it keeps identical rows together instead.
The type `Block` is a batch of input rows in memory, and not one of the block files that are written here.

A row's *status* is `USED`, or else the reason why the study leaves it out. There are two kinds of person column:
`table.person` is named by the study, and `own_person` only by the site's own settings.

The hash is keyed, so that the coordinator cannot choose columns that send many distinct rows to one file. A file may
still get any number of identical rows, so it is read in pieces, and only its distinct rows are kept in memory. A file
that is grouped by person is read whole. No person's identifier is written to disk.
"""

from collections.abc import Iterator
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

import numpy as np

from fedbucket.scratch import open_private
from fedbucket.tables.blocks.files import BlockInfo, describe_loss, write_block
from fedbucket.tables.blocks.plan import FIRST_CELL, IS_HELD_OUT, OWN_PERSON, PERSON, STATUS, WORD_BYTES, RowPlan
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.rows.columns import Columns, code_persons, person_weights
from fedbucket.tables.rows.encoding import Floats, Splitter, hold_out_by_content
from fedbucket.tables.rows.holdout import DuplicateCounter, UInt64s, hash_rows_by_key
from fedbucket.tables.rows.left_out import USED, LeftOut, count_left_out, find_statuses
from fedbucket.tables.rows.parsing import ParsedCells

_ROWS_PER_TRANSPOSE = 512  # few enough to stay in the CPU cache


class Partition(NamedTuple):
    """A file of `rows` records, of which `piece_rows` fit into memory."""

    path: Path
    plan: RowPlan
    rows: int
    piece_rows: int

    def read(self, size: int) -> Iterator[UInt64s]:
        """Yield the records in their order, `size` at a time; raises BlockLost."""
        width = self.plan.record_width
        record_bytes = WORD_BYTES * width
        if not self.path.is_file() or self.path.stat().st_size != record_bytes * self.rows:
            raise describe_loss(self.path, "it is missing or incomplete")
        for start in range(0, self.rows, size):
            count = min(size, self.rows - start)
            words = np.fromfile(self.path, np.uint64, count * width, offset=record_bytes * start)
            yield words.reshape(count, width)

    def read_pieces(self) -> Iterator[UInt64s]:
        """Yield the records in pieces that fit into memory. Sets `IS_HELD_OUT` if rows are held out by their cells."""
        plan = self.plan
        duplicates = DuplicateCounter()
        for records in self.read(self.piece_rows):
            if plan.holds_out_by_content:
                # A record's cells are the parsed columns, followed by a hash of each categorical column's text.
                cells = _list_cells(records)
                column_count = len(plan.cell_types)
                parsed = dict(zip(plan.cell_types, cells[:column_count], strict=True))
                text_hashes = dict(zip(plan.categories, cells[column_count:], strict=True))
                duplicate_indices = duplicates.index(cells)
                records[:, IS_HELD_OUT] = hold_out_by_content(
                    plan.table, parsed, text_hashes, plan.holdout_key, duplicate_indices
                )
            yield records


class Partitioner:
    """Appends rows to `count` files, whose names start with `stem`.

    Attributes:
        statuses: how many rows so far have each status of `find_statuses`.
    """

    def __init__(self, stem: Path, plan: RowPlan, count: int, piece_rows: int) -> None:
        self._stem = stem
        self._plan = plan
        self._piece_rows = piece_rows
        self._paths = [stem.with_name(f"{stem.name}-{index}") for index in range(count)]
        self._rows = np.zeros(count, np.int64)
        self.statuses = np.zeros(USED + 1, np.int64)  # `USED` is the largest status

    def add(self, block: Block) -> None:
        """Add the next rows of the table."""
        plan = self._plan
        statuses = find_statuses(plan.table, block)
        self.statuses += np.bincount(statuses, minlength=len(self.statuses))
        is_used = statuses == USED
        used_records = _make_records(plan, block, is_used)
        if plan.table.person is None:
            self._append(used_records, hash_rows_by_key(_list_cells(used_records), plan.partition_key))
            return
        # Keep unused rows too, without their cells. Their statuses give the reason why a person is left out.
        identifiers = block[plan.table.person]
        assert isinstance(identifiers, ParsedCells), "blocks need a table of version 2"
        records = np.zeros((len(statuses), plan.record_width), np.uint64)
        records[is_used] = used_records
        hashes, pseudonyms = _hash_identifiers(identifiers, plan.partition_key)
        records[:, STATUS] = statuses
        records[:, PERSON] = pseudonyms
        self._append(records[~identifiers.missing], hashes[~identifiers.missing])

    def finish(self) -> list[Partition]:
        """Return the partitions that have rows."""
        has_only_site_person_column = self._plan.table.person is None and self._plan.own_person is not None
        if not has_only_site_person_column:
            return self._list_partitions()
        # Partition a second time. The first pass grouped identical rows, as the hold-out split requires. This pass
        # groups the rows by the site's own person column, so that each person counts once towards the minimum size
        # that the site sets with `min_rows`.
        by_person = Partitioner(self._stem.with_suffix(".own"), self._plan, len(self._paths), self._piece_rows)
        for partition in self._list_partitions():
            for records in partition.read_pieces():
                persons = records[:, OWN_PERSON]
                hashes = hash_rows_by_key([persons], self._plan.partition_key)
                # Rows without an identifier all have the person 0, and would hash to one file. Spread them by position.
                row_numbers = np.arange(len(records), dtype=np.uint64)
                by_person._append(records, np.where(persons == 0, row_numbers, hashes))
            partition.path.unlink()
        return by_person._list_partitions()

    def _list_partitions(self) -> list[Partition]:
        files = zip(self._paths, self._rows.tolist(), strict=True)
        return [Partition(path, self._plan, rows, self._piece_rows) for path, rows in files if rows]

    def _append(self, records: UInt64s, hashes: UInt64s) -> None:
        """Append each record to the file that its hash selects."""
        file_indices = (hashes % np.uint64(len(self._paths))).astype(np.intp)
        counts = np.bincount(file_indices, minlength=len(self._paths))
        ordered = np.ascontiguousarray(records)[np.argsort(file_indices, kind="stable")]
        records_by_file = np.split(ordered, np.cumsum(counts)[:-1])
        for path, file_records in zip(self._paths, records_by_file, strict=True):
            if len(file_records):
                with open_private(path) as file:
                    file.write(file_records.data)
        self._rows += counts


def encode_partition(partition: Partition) -> tuple[list[BlockInfo], LeftOut]:
    """Write a partition's blocks, and return them with the counts of left-out persons. It is safe to repeat."""
    plan = partition.plan
    blocks = []
    left_out = LeftOut()
    if plan.groups_persons:
        # Read one piece, so that no person is divided between blocks. `Partitioner` has already set `IS_HELD_OUT`.
        pieces = partition.read(size=partition.rows)
    else:
        pieces = partition.read_pieces()
    for index, records in enumerate(pieces):
        path = partition.path.with_name(f"{partition.path.name}-{index}.block")
        blocks.append(write_records(path, plan, records))
        if plan.per_person:  # the study counts persons instead of rows
            # A person gets the highest status of their rows. `USED` is the highest of all, so one used row suffices.
            distinct, persons = np.unique(records[:, PERSON], return_inverse=True)
            best_statuses = np.zeros(len(distinct), np.int64)
            np.maximum.at(best_statuses, persons, records[:, STATUS].astype(np.int64))
            left_out = count_left_out(best_statuses)  # with persons there is only one piece, so nothing is overwritten
    return blocks, left_out


def write_records(path: Path, plan: RowPlan, records: UInt64s) -> BlockInfo:
    """Write the used records as a block: first the training rows, and then the held-out rows."""
    is_used = records[:, STATUS] == USED
    is_held_out = records[:, IS_HELD_OUT] > 0
    training = np.flatnonzero(is_used & ~is_held_out)
    held_out = np.flatnonzero(is_used & is_held_out)
    records = records[np.append(training, held_out)]

    # A record may end with hashes that only the hold-out split needed. The non-strict `zip` drops them.
    typed = zip(plan.cell_types.items(), _list_cells(records), strict=False)
    values = {name: cells.astype(dtype, copy=False) for (name, dtype), cells in typed}
    persons = None
    if plan.table.person:
        _, persons = np.unique(records[:, PERSON], return_inverse=True)
    if plan.per_person and persons is not None:
        weights = person_weights(persons)  # 1/k for each of a person's k rows
    else:
        weights = np.ones(len(records))
    own_persons = None
    if plan.own_person:
        own_persons = records[:, OWN_PERSON].astype(np.int64)
    return write_block(path, Columns(values, weights, persons, own_persons), len(training))


def _make_records(plan: RowPlan, block: Block, is_used: np.ndarray) -> UInt64s:
    """Return a block's used rows as records, shape (rows, `plan.record_width`)."""
    splitter = Splitter(plan.table, holdout_key=plan.holdout_key)
    splitter.add(block)  # keeps only the used rows
    cells = list(splitter.parsed().values())
    row_count = len(cells[0])
    words = np.zeros((plan.record_width, row_count), np.uint64)  # filled field by field, and transposed at the end
    words[STATUS] = USED
    if plan.holds_out_by_content:
        cells += splitter.text_codes().values()  # `Partition.read_pieces` needs these hashes to set `IS_HELD_OUT`
    else:
        words[IS_HELD_OUT] = splitter.held_out()
    if plan.own_person is not None:
        words[OWN_PERSON] = code_persons(block[plan.own_person])[is_used]
    np.stack(cells, out=words[FIRST_CELL:].view(np.float64))  # the view stores each float's bits unchanged in a word
    return words.T


def _list_cells(records: UInt64s) -> list[Floats]:
    """Return the records' cells by column."""
    cells = np.empty((records.shape[1] - FIRST_CELL, len(records)), np.uint64)
    for start in range(0, len(records), _ROWS_PER_TRANSPOSE):
        rows = slice(start, start + _ROWS_PER_TRANSPOSE)
        cells[:, rows] = records[rows, FIRST_CELL:].T
    return list(cells.view(np.float64))


def _hash_identifiers(identifiers: ParsedCells, key: bytes) -> UInt64s:
    """Return two independent 64-bit hashes of each row's person, shape (2, n).

    The first selects the partition. The second is the pseudonym that is stored instead of the identifier.
    """
    keyed = blake2b(key=key, digest_size=16)
    digests = bytearray()
    for identifier in identifiers.keys:
        hasher = keyed.copy()
        hasher.update(identifier.encode(errors="surrogatepass"))
        digests += hasher.digest()
    words_by_identifier = np.frombuffer(digests, "<u8").reshape(-1, 2)
    return words_by_identifier[identifiers.key_indices].T
