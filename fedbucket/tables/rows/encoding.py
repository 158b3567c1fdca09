"""Encode a table's text as numbers, using only the agreed `[table]` section, so that no row affects another.

A number or date is mapped linearly from its agreed range to [−1, 1]. A category is one-hot encoded. All inputs are then
divided by √columns, so that no row has a norm above 1. Thus `clip_norm = 1` clips few gradients on any table, and one
learning rate suits all tables.

The module also selects the rows that a study uses, and `Splitter` decides which of them are held out. A *block* is a
batch of consecutive rows, stored by column. Its cells are plain text for `[table] version = 1`, and `ParsedCells` for
version 2. A *level* is one of a category's listed values. An *encoder* is a pretrained model for texts or images.

In version 2, `table.holdout` names the rule for the split. Models that are fitted from sums use "secret", a hash with
the site's own key. PyTorch models use "divided", which has no key.

Users' copies of the built-in table task import `read_rows`, `encoded_width` and `range_ends`, so these names must stay.
"""

import math
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import LimitExceeded, RetiredStudy
from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric, Table
from fedbucket.protocol.settings.retired import LAST_RELEASE
from fedbucket.tables.formats.cells import cell_to_day, cell_to_level, cell_to_number
from fedbucket.tables.formats.contents import digest_contents
from fedbucket.tables.formats.limits import MAX_CONTENT, MAX_VALUES
from fedbucket.tables.formats.raw import RawColumn
from fedbucket.tables.formats.reading import Block
from fedbucket.tables.formats.sources import Source, declaration_of, fingerprint
from fedbucket.tables.rows.holdout import (
    HELD_OUT,
    UInt64s,
    encode_rows,
    held_out_by_key,
    held_out_persons,
    held_out_rows,
    text_code,
)
from fedbucket.tables.rows.inclusion import meets_criteria
from fedbucket.tables.rows.parsing import ParsedCells, read_blocks

_CACHED_FILES = 4  # encoded files that a process caches; a client needs only one
# Matches lines that are each empty, or hold a short number exactly as `_format_canonical` would write it. A float64
# preserves any number of up to 15 digits. The `+` after a quantifier turns off backtracking, for speed.
_CANONICAL_LINES = re.compile(
    r"""
    (?:
        -?+
        (?: [1-9][0-9]{0,7}+        # the integer part: up to 8 digits, without a leading zero,
          | 0 (?!\.0000)            # or 0, except for 0.0000…, which `repr` writes with an exponent
        )
        (?: \.[0-9]{1,7}+ (?<!0) \n # up to 7 decimals, without a trailing zero,
          | \n                      # or no decimals
        )
      | \n                          # an empty line
    )*
    """,
    re.VERBOSE,
)

Floats = NDArray[np.float64]


class Rows(NamedTuple):
    """The rows that have a target.

    Attributes:
        inputs: shape (n, width), float32.
        targets: shape (n,). Class indices as int64 or, for a regression, float32 scaled from its range to [−1, 1].
        held_out: shape (n,), whether each row is held out from training.
    """

    inputs: NDArray[np.float32]
    targets: NDArray[np.int64] | NDArray[np.float32]
    held_out: NDArray[np.bool_]


def encoded_width(table: Table) -> int:
    """Return the number of encoded inputs per row."""
    return sum(_count_column_inputs(column) for column in table.features.values())


def read_rows(path: str | Path, table: Table) -> Rows:
    """Return the encoded rows of a file; raises TaskError if it is not a table, or lacks an agreed column.

    The result is cached until the file changes, so that a process reads it once for all rounds.

    Args:
        path: the `source` that a task's `data()` receives, which carries the site's `[file]` declaration.

    Example:
        rows = read_rows(source, TABLE)
        training_inputs = rows.inputs[~rows.held_out]
    """
    file = Path(path)
    return _read_rows(str(file), fingerprint(file), table.to_bytes(), declaration_of(path).to_bytes())


@lru_cache(_CACHED_FILES)
def _read_rows(path: str, cache_key: object, table_json: bytes, format_json: bytes) -> Rows:
    """Read and encode a file. The settings are JSON, so that they can be hashed; `cache_key` changes with the file."""
    table = Table.from_bytes(table_json, "[table]")
    source = Source.of(path, FileFormat.from_bytes(format_json, "[file]"))
    splitter = Splitter(table, source)
    encoded_values = 0
    # The limit is on rows × width, and the coordinator controls the width through the levels that it lists. It could
    # choose a width at which n rows fit and n + 1 fail, and so learn whether one row is present. Rounding the width
    # down to a power of two leaves only a few row counts that can be tested in that way.
    coarse_width = 2 ** (encoded_width(table).bit_length() - 1)
    for block in read_blocks(source, table, table.read_columns):
        encoded_values += len(block[table.target]) * coarse_width
        if table.version > 1 and encoded_values > MAX_VALUES:
            raise LimitExceeded(
                f"{path}: expected at most {MAX_VALUES:,} encoded values (rows × inputs), and a row has "
                f"{encoded_width(table):,} inputs: use fewer levels"
            )
        splitter.add(_parse_once(table, block))
    inputs, targets = _encode(table, splitter.parsed())
    return Rows(inputs, targets, splitter.held_out())


def _parse_once(table: Table, block: Block) -> Block:
    """Parse the cells of a version 1 block up front, so that later steps do not each parse them again."""
    if table.version > 1:
        return block
    parsed = {}
    for name, column in table.columns.items():
        values = parse_column(column, block[name])
        is_missing = np.isnan(values)  # never true for a category, whose values are level indices
        parsed[name] = ParsedCells(RawColumn(block[name]), values, is_missing)
    return parsed


class Splitter:
    """Parses a file's blocks, and splits the usable rows into training and held-out rows by the study's rule.

    Args:
        source: the table's path, to which its image paths are relative.
        holdout_key: the key for the rule "secret". Leave it out only under "divided", or if the split is not used.
    """

    def __init__(self, table: Table, source: str | Path = "", holdout_key: bytes = b"") -> None:
        self._table = table
        self._source = source
        self._holdout_key = holdout_key
        # Each list gets one array per block. It starts with an empty one, so that a table without rows has its dtypes.
        self._parsed = {name: [parse_column(table.columns[name], ())] for name in sorted(table.columns)}
        self._parsed |= {name: [np.empty(0, object)] for name in table.embedded}  # the texts or images of an encoder
        # A hash of each categorical cell's text, for the split. Unlike a level's index, it tells unlisted texts apart.
        categories = [name for name in sorted(table.columns) if isinstance(table.columns[name], Category)]
        self._text_codes = {name: [np.empty(0)] for name in categories}
        self._held_out = [np.empty(0, np.bool_)]
        self._person_indices: dict[str, int] = {}  # by identifier, in the order of appearance
        self._persons = [np.empty(0, np.int64)]

    def add(self, block: Block) -> None:
        """Add the next block of rows."""
        selected = select_rows(self._table, block)
        for name, parts in self._parsed.items():
            column = self._table.columns.get(name)
            if column:
                values = parse_column(column, block[name])
            else:  # an encoder's input is not among the agreed columns
                values = read_contents(block[name])
            parts.append(values[selected])
        # Version 1 splits each block at once. Version 2 only collects what `held_out` will need for the split.
        if self._table.version == 1:
            self._held_out.append(select_held_out(self._table, block)[selected])
        elif self._table.person is not None:
            self._add_persons(_require_parsed(block[self._table.person]), selected)
        else:
            self._add_text_codes(block, selected)

    def _add_persons(self, cells: ParsedCells, selected: NDArray[np.bool_]) -> None:
        """Record each selected row's person, under an index that is the same in every block."""
        # `cells.keys` holds the block's distinct identifiers, and `cells.key_indices` each row's index into them.
        key_indices, inverse = np.unique(cells.key_indices[selected], return_inverse=True)
        person_indices = []
        for key_index in key_indices.tolist():
            identifier = cells.keys[key_index]
            if identifier not in self._person_indices:
                self._person_indices[identifier] = len(self._person_indices)
            person_indices.append(self._person_indices[identifier])
        self._persons.append(np.array(person_indices, np.int64)[inverse])

    def _add_text_codes(self, block: Block, selected: NDArray[np.bool_]) -> None:
        for name, parts in self._text_codes.items():
            cells = _require_parsed(block[name])
            distinct_codes = np.array([text_code(text) for text in cells.keys], np.float64)
            parts.append(distinct_codes[cells.key_indices[selected]])

    def parsed(self) -> dict[str, NDArray[Any]]:
        """Return the parsed cells of the rows so far, by column."""
        for parts in self._parsed.values():
            if len(parts) > 1:  # join them in place, so that the next call need not join them again
                parts[:] = [np.concatenate(parts)]
        return {name: parts[0] for name, parts in self._parsed.items()}

    def persons(self) -> NDArray[np.int64]:
        """Return the index of the person of each row so far; empty for a table without a person column."""
        return np.concatenate(self._persons)

    def held_out(self) -> NDArray[np.bool_]:
        """Return which of the rows so far are held out."""
        if not self._table.holds_out_rows:
            return np.zeros(len(self.parsed()[self._table.target]), np.bool_)
        if self._table.version == 1:
            return np.concatenate(self._held_out)
        if self._table.person is None and self._table.encoder is None:
            return hold_out_by_content(self._table, self.parsed(), self.text_codes(), self._holdout_key)
        if self._table.person is not None and self._table.holdout != "secret":
            return held_out_persons(list(self._person_indices))[self.persons()]
        return self._hold_out_by_key(self._holdout_key)

    def text_codes(self) -> dict[str, Floats]:
        """Return each categorical column's cells as hashes (`text_code`). They are empty if the table has persons."""
        return {name: np.concatenate(codes) for name, codes in self._text_codes.items()}

    def contents(self) -> list[bytes]:
        """Return the digest of each row's text or image. The list is empty for a table without an encoder."""
        encoder = self._table.encoder
        if encoder:
            return digest_contents(encoder, self.parsed()[encoder.column], self._source)
        return []

    def _hold_out_by_key(self, key: bytes) -> NDArray[np.bool_]:
        """Return which rows are held out, by a keyed hash of their person or else of their text or image."""
        if self._table.person is not None:
            identifiers = (identifier.encode(errors="replace") for identifier in self._person_indices)
            return held_out_by_key(identifiers, key)[self.persons()]
        contents = self.contents()
        has_content = np.array([bool(content) for content in contents], np.bool_)
        # Rows without a text or image stay in the training set, where the study's row counts report them as excluded.
        return held_out_by_key(contents, key) & has_content


def hold_out_by_content(
    table: Table,
    parsed: Mapping[str, NDArray[Any]],
    codes: Mapping[str, Floats],
    key: bytes,
    indices: UInt64s | None = None,
) -> NDArray[np.bool_]:
    """Return which rows of a table without persons are held out.

    Args:
        parsed: the parsed cells, by column.
        codes: for each category, the `text_code` of each row.
        key: the site's key for the rule "secret".
        indices: each row's index among the rows that are identical to it. With None, it is computed from these rows.
    """
    if table.holdout == "secret":
        return held_out_by_key(encode_rows([*parsed.values(), *codes.values()], indices), key)
    if table.holdout == "inputs":
        raise RetiredStudy(f'table.holdout = "inputs" is retired: only fedbucket {LAST_RELEASE} can split rows by it')
    hashed = {**parsed, **codes}  # a category's text is hashed, instead of its level's index
    # The rule "divided". It uses the level indices only to tell which rows are identical, and does not hash them.
    return held_out_rows(list(hashed.values()), levels=[parsed[name] for name in codes], indices=indices)


def parse_column(column: Numeric | Category | Date, cells: Sequence[str]) -> NDArray[Any]:
    """Return a category's cells as level indices, and other cells as numbers or ordinal days."""
    if isinstance(column, Category):
        return parse_level_indices(column, cells).astype(np.int32)
    return parse_values(column, cells)


def read_contents(cells: Sequence[str]) -> NDArray[np.object_]:
    """Return the texts or image paths that an encoder reads: as written, but trimmed to `MAX_CONTENT` characters."""
    return np.array([cell.strip()[:MAX_CONTENT] for cell in cells], object)


def _encode(table: Table, parsed: Mapping[str, NDArray[Any]]) -> tuple[NDArray[np.float32], NDArray[Any]]:
    """Return the inputs and targets of parsed rows that have a target. The inputs are allocated once."""
    target = table.columns[table.target]
    cells = parsed[table.target]
    features = table.features
    inputs = np.zeros((len(cells), encoded_width(table)), np.float32)
    max_row_norm = np.sqrt(len(features))  # before scaling, each feature's inputs have a norm of at most 1
    start = 0
    for name, column in features.items():
        stop = start + _count_column_inputs(column)
        column_inputs = inputs[:, start:stop]
        if isinstance(column, Category):  # one-hot
            column_inputs[np.arange(len(column_inputs)), parsed[name]] = 1 / max_row_norm
        else:
            column_inputs[:] = _encode_numbers(column, parsed[name]) / max_row_norm
        start = stop
    if isinstance(target, Category):
        return inputs, cells.astype(np.int64)
    return inputs, _scale_to_range(target, cells).astype(np.float32)


def _require_parsed(cells: Sequence[str]) -> ParsedCells:
    assert isinstance(cells, ParsedCells), "blocks of version 2 come from `parsing`"
    return cells


def select_rows(table: Table, block: Block) -> NDArray[np.bool_]:
    """Return which rows of a block a study uses.

    Selection depends only on a row's own cells, and precedes the hold-out split. So adding a row to the file changes
    either the training set or the held-out set, by at most one row.
    """
    return has_target(table, block) & is_included(table, block)


def is_included(table: Table, block: Block) -> NDArray[np.bool_]:
    """Return which rows of a block meet the inclusion criteria."""
    parsed = {name: parse_column(table.columns[name], block[name]) for name in table.include}
    return meets_criteria(table, parsed, len(block[table.target]))


def has_target(table: Table, block: Block) -> NDArray[np.bool_]:
    """Return which rows of a block have a valid target and an identifier, as far as the table needs them."""
    column = table.columns[table.target]
    cells = block[table.target]
    if table.outcome is None:  # a descriptive study that keeps the rows without a target
        is_labelled = np.ones(len(cells), np.bool_)
    elif isinstance(column, Category):
        is_labelled = parse_level_indices(column, cells) < len(column.levels)
    else:
        is_labelled = np.isfinite(parse_values(column, cells))
    if table.person is None or not len(is_labelled):
        return is_labelled
    return is_labelled & ~_require_parsed(block[table.person]).missing


def select_held_out(table: Table, block: Block) -> NDArray[np.bool_]:
    """Return which rows of a block are held out in version 1, by a hash of each row's own cells.

    Identical rows fall into the same set, so that no training row is also tested. The hash covers parsed values, not
    their spelling: once a column has an empty cell, many programs write 1.0 for every 1 in it.
    """
    columns = [_canonical_texts(table.columns[name], block[name]) for name in sorted(table.columns)]
    row_texts = ("\0".join(row) for row in zip(*columns, strict=True))
    hashes = [crc32(text.encode()) for text in row_texts]
    return np.array([row_hash % HELD_OUT == 0 for row_hash in hashes], np.bool_)  # about one row in `HELD_OUT`


def _canonical_texts(column: Numeric | Category | Date, cells: Sequence[str]) -> Sequence[str]:
    """Return each cell in a canonical spelling; empty for a numeric or date cell that does not parse."""
    if isinstance(column, Category):
        spellings = {cell: cell_to_level(cell) for cell in set(cells)}
        return [spellings[cell] for cell in cells]
    texts = cells.raw.texts() if isinstance(cells, ParsedCells) else cells
    if isinstance(column, Numeric) and _are_canonical_numbers(texts):
        return texts
    # Compare the values' bits, so that −0 and 0 keep their different spellings.
    bits, indices = np.unique(parse_values(column, cells).view(np.int64), return_inverse=True)
    distinct_texts = [_format_canonical(value) for value in bits.view(np.float64).tolist()]
    return [distinct_texts[index] for index in indices.tolist()]


def _are_canonical_numbers(texts: Sequence[str]) -> bool:
    """Return whether all texts are already canonical. One regex match is faster than formatting every number."""
    lines = "\n".join(texts) + "\n"
    # The count rules out a text with its own line break, which would match as two numbers.
    has_one_line_per_text = lines.count("\n") == len(texts)
    return has_one_line_per_text and _CANONICAL_LINES.fullmatch(lines) is not None


def _format_canonical(value: float) -> str:
    return "" if math.isnan(value) else repr(value).removesuffix(".0")


def parse_values(column: Numeric | Date, cells: Sequence[str]) -> Floats:
    """Return a column's cells as numbers or ordinal days; NaN where a cell does not parse."""
    if isinstance(cells, ParsedCells):
        return cells.values.copy()
    if isinstance(column, Date):
        return np.array([cell_to_day(cell, column.format) for cell in cells], np.float64)
    try:  # a fast path for a column in which every cell is a plain number
        numbers = np.fromiter(map(float, cells), np.float64, len(cells))
    except ValueError:
        return np.array([cell_to_number(cell) for cell in cells], np.float64)
    return np.where(np.isfinite(numbers), numbers, np.nan)


def range_ends(column: Numeric | Category | Date) -> tuple[float, float]:
    """Return the agreed range of a numeric or date column, as numbers or ordinal days."""
    assert not isinstance(column, Category), "a category has no range"
    assert column.range is not None, "the settings ensure a range if the model needs one"
    if isinstance(column, Numeric):
        return column.range
    first, last = column.range
    return float(first.toordinal()), float(last.toordinal())


def parse_level_indices(column: Category, cells: Sequence[str]) -> NDArray[np.int64]:
    """Return the index of each cell's level; the number of levels for any other text."""
    if isinstance(cells, ParsedCells):
        return cells.values
    exact = {level.strip(): index for index, level in enumerate(column.levels)}
    # `cell_to_level` turns missing-value markers such as "NA" into "". A level that is itself called "NA" is therefore
    # matched only by its exact text. Otherwise it would capture every missing cell.
    normalised = {}  # each level's index, by its normalised spelling
    for level, index in exact.items():
        resembles_missing = level != "" and cell_to_level(level) == ""
        if not resembles_missing:
            normalised[cell_to_level(level)] = index
    texts = [cell.strip() for cell in cells]
    indices = dict(exact)
    for text in set(texts) - exact.keys():
        indices[text] = normalised.get(cell_to_level(text), len(column.levels))
    return np.array([indices[text] for text in texts], np.int64)


def _count_column_inputs(column: Numeric | Category | Date) -> int:
    if isinstance(column, Category):
        return len(column.levels) + 1  # the last input stands for any other text
    return 2 if column.missing == "column" else 1  # the second input indicates a missing value


def _encode_numbers(column: Numeric | Date, numbers: Floats) -> Floats:
    """Return the inputs of a numeric or date column, shape (n, inputs of the column). No row has a norm above 1."""
    missing = np.isnan(numbers)
    if isinstance(column, Numeric) and isinstance(column.missing, float):  # a substitute for missing values
        numbers = np.where(missing, column.missing, numbers)
    scaled = np.nan_to_num(_scale_to_range(column, numbers), nan=0.0)
    if column.missing == "column":
        return np.column_stack([scaled, missing])
    return np.column_stack([scaled])


def _scale_to_range(column: Numeric | Date, numbers: Floats) -> Floats:
    """Map the agreed range linearly to [−1, 1], and clip values outside it.

    A column without an agreed range gets a fixed increasing map into (−1, 1), which depends on no other row.
    """
    if column.range is None:
        mapped: Floats = np.arcsinh(numbers)
        mapped /= 1 + np.abs(mapped)
        return mapped
    low, high = range_ends(column)
    return np.clip((2 * numbers - low - high) / (high - low), -1, 1)
