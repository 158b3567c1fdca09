"""One interface to a site's parsed rows, whatever the table's size. `open_rows` chooses the implementation.

A small table stays in memory. A large table is stored as *blocks*: files in a scratch folder that are read one at a
time. A `Lease` keeps that folder from being deleted while it is in use.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, Self

import numpy as np

from fedbucket._version import __version__
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import BlockLost
from fedbucket.protocol.settings import Table
from fedbucket.scratch import Lease, empty_folder, scratch_root
from fedbucket.tables.blocks.building import Engine, Result, build_blocks, map_in_process, read_manifest, with_progress
from fedbucket.tables.blocks.files import BlockFile
from fedbucket.tables.blocks.plan import RowPlan
from fedbucket.tables.blocks.size import is_large, rows_within
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.sources import declaration_of, fingerprint, scratch_of
from fedbucket.tables.rows.columns import Columns, Split, join_columns
from fedbucket.tables.rows.holdout import hash_rows_by_key
from fedbucket.tables.rows.left_out import LeftOut


class RowCounts(NamedTuple):
    """The counts of a whole table. A unit is a person if the study protects persons, and otherwise a row."""

    training: int
    held_out: int
    training_units: int
    held_out_units: int
    left_out: LeftOut
    parsed_rows: int
    skipped_lines: int


class TableRows(ABC):
    """A table's rows, in one or more parts.

    Attributes:
        sampled_share: the share of the rows in `sample`.

    Example:
        with open_rows("visits.parquet", table) as rows:
            oldest = max(part.training.values["age"].max() for part in rows.parts())
    """

    counts: RowCounts
    sampled_share = 1.0

    @abstractmethod
    def parts(self, with_persons: bool = False) -> Iterator[Split]:
        """Yield the table in parts.

        All rows of a person are in one part, and person indices are local to that part. The first part carries the
        whole table's `left_out`, the counts of the rows that the study does not use.

        Args:
            with_persons: return each row's person index if the blocks store it, even if the model does not need it.
        """

    def map(self, function: Callable[[Split], Result]) -> Iterator[Result]:
        """Yield the result for each part, in order. The function may be pickled and run by the site's workers."""
        return map(function, self.parts())

    def sample(self) -> Split:
        """Return `sampled_share` of the persons, the same at every call."""
        return self.sample_share(self.sampled_share)

    def sample_share(self, share: float) -> Split:
        """Return a sample that has each person with probability `share`."""
        counts = self.counts
        training = list[Columns]()
        held_out = list[Columns]()
        earlier_rows = 0
        for part in self.parts(with_persons=True):
            training.append(_draw_persons(part.training, share, earlier_rows))
            held_out.append(_draw_persons(part.held_out, share, earlier_rows))
            earlier_rows += len(part.training) + len(part.held_out)
        return Split(
            _join_with_persons(training),
            _join_with_persons(held_out),
            counts.left_out,
            counts.parsed_rows,
            counts.skipped_lines,
        )

    def is_intact(self) -> bool:
        """Return whether all parts are still there."""
        return True

    def close(self) -> None:  # noqa: B027 - rows in memory have no files to release
        """Release the files. Garbage collection does that too."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class MemoryRows(TableRows):
    """Rows that are held in memory, as a single part."""

    def __init__(self, split: Split) -> None:
        self._split = split
        # The row weights of each unit (a person or a row) add up to 1, so their total is the number of units.
        self.counts = RowCounts(
            training=len(split.training),
            held_out=len(split.held_out),
            training_units=round(float(split.training.weights.sum())),
            held_out_units=round(float(split.held_out.weights.sum())),
            left_out=split.left_out,
            parsed_rows=split.parsed_rows,
            skipped_lines=split.skipped_lines,
        )

    def parts(self, with_persons: bool = False) -> Iterator[Split]:
        yield self._split

    def sample_share(self, share: float) -> Split:
        if share >= 1:
            return self._split
        return super().sample_share(share)


class BlockRows(TableRows):
    """Rows stored as blocks in a leased folder. Missing blocks are built first, which may raise TaskError.

    The folder's *manifest* lists the blocks, and names their subfolder in `build`. Even an empty table has one block.

    Args:
        engine: maps a function over the blocks, in this process or in the site's workers.
    """

    def __init__(self, source: str | Path, plan: RowPlan, lease: Lease, engine: Engine = map_in_process) -> None:
        self._source = source
        self._lease = lease
        self._engine = engine
        try:
            with lease.writing():
                manifest = read_manifest(lease.path)
                if manifest is None:
                    empty_folder(lease.path)
                    manifest = build_blocks(source, plan, lease.path, engine)
        except BaseException:
            lease.release()
            raise
        self._manifest = manifest
        blocks = manifest.blocks
        self._files = [BlockFile(lease.path / manifest.build, plan, info, LeftOut()) for info in blocks]
        # The first part carries the whole table's counts of left-out rows, so that a sum over parts has them once.
        self._files[0] = self._files[0]._replace(left_out=manifest.left_out)
        self.counts = RowCounts(
            training=sum(block.training for block in blocks),
            held_out=sum(block.held_out for block in blocks),
            training_units=round(sum(block.training_units for block in blocks)),
            held_out_units=round(sum(block.held_out_units for block in blocks)),
            left_out=manifest.left_out,
            parsed_rows=manifest.parsed_rows,
            skipped_lines=manifest.skipped_lines,
        )
        max_sample_rows = rows_within(limits.SAMPLE_VALUES, len(plan.table.columns))
        total_rows = self.counts.training + self.counts.held_out
        if total_rows > max_sample_rows:
            self.sampled_share = max_sample_rows / total_rows

    def parts(self, with_persons: bool = False) -> Iterator[Split]:
        return self._track(file.read(with_persons) for file in self._files)

    def map(self, function: Callable[[Split], Result]) -> Iterator[Result]:
        return self._track(self._engine(partial(_apply_to_block, function), self._files))

    def is_intact(self) -> bool:
        return read_manifest(self._lease.path) == self._manifest

    def close(self) -> None:
        self._lease.release()

    def _track(self, results: Iterator[Result]) -> Iterator[Result]:
        """Yield the blocks' results and report progress. If a block is damaged, delete all, to force a rebuild."""
        try:
            yield from with_progress(self._source, results, [file.info.size for file in self._files])
        except BlockLost:
            # `is_intact` compares only the manifest and the files' sizes. If it passes despite the damage, the next
            # attempt would reuse these blocks, so delete them. If it fails, the next attempt rebuilds them anyway, or
            # another process has already done so.
            if self.is_intact():
                empty_folder(self._lease.path)
            raise


def open_rows(
    source: str | Path,
    table: Table,
    per_person: bool = False,
    *,
    with_persons: bool = False,
    holdout_key: bytes = b"",
    own_person: str | None = None,
    scratch: str | Path | None = None,
) -> TableRows:
    """Open a table's rows in memory or, if the table is large, as temporary blocks below the folder `scratch`.

    `read_split` describes the other arguments.
    """
    plan = RowPlan(table, per_person, with_persons, holdout_key, own_person, partition_key=holdout_key)
    # Blocks support neither the older reading rules (version 1) nor an encoder's texts and images.
    supports_blocks = table.version != 1 and table.encoder is None
    if not supports_blocks or not is_large(source, columns=len(plan.wanted)):
        return MemoryRows(plan.read(source))
    root = scratch_root(scratch or scratch_of(source))
    name = name_blocks(source, plan, fingerprint(Path(source)))
    return BlockRows(source, plan, Lease(root, name))


def name_blocks(source: str | Path, plan: RowPlan, data_version: object) -> str:
    """Return the name of a table's block folder. It changes with the data, the settings and fedbucket's version."""
    identity = [__version__, plan.digest, declaration_of(source).to_bytes(), data_version]
    return sha256(repr(identity).encode())[:32]


def _draw_persons(rows: Columns, share: float, earlier_rows: int) -> Columns:
    """Keep each person's rows with probability `share`. A row without an identifier counts as a separate person.

    Args:
        earlier_rows: the number of rows in earlier parts. Adding it makes the persons' indices unique across parts.
    """
    if rows.persons is not None:
        units = rows.persons + earlier_rows
        rows = replace(rows, persons=units)
    else:
        units = earlier_rows + np.arange(len(rows))
        if rows.own_persons is not None:  # codes from the person column in the site's own settings
            # Persons have positive codes. A row without an identifier (code 0) gets its negated row number instead.
            units = np.where(rows.own_persons == 0, -units, rows.own_persons)
    uniform = hash_rows_by_key([units], b"sample") / 2.0**64  # scales a 64-bit hash to 0…1
    return rows.take(np.flatnonzero(uniform <= share))


def _apply_to_block(function: Callable[[Split], Result], file: BlockFile) -> Result:
    return function(file.read())


def _join_with_persons(parts: list[Columns]) -> Columns:
    """Concatenate parts, and keep the person indices that `join_columns` drops. `_draw_persons` made them unique."""
    persons = [part.persons for part in parts if part.persons is not None]
    rows = join_columns(parts)
    if persons:
        return replace(rows, persons=np.concatenate(persons))
    return rows
