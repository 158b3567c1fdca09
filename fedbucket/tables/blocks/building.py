"""Convert a table that is too large for memory into blocks: files of parsed rows that are read one at a time.

The rows are first divided into temporary files, the partitions. Each partition is then converted to one or more blocks.
A manifest is written last, and marks the build as complete.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Protocol, TypeVar
from uuid import uuid4

import numpy as np
from pydantic import BaseModel, ValidationError

from fedbucket.protocol.errors import TaskError
from fedbucket.scratch import open_private, require_space
from fedbucket.tables.blocks.files import BlockInfo
from fedbucket.tables.blocks.partitions import Partition, Partitioner, encode_partition, write_records
from fedbucket.tables.blocks.plan import RowPlan
from fedbucket.tables.blocks.size import count_rows, rows_within
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.progress import track_reading
from fedbucket.tables.formats.raw import Skipped
from fedbucket.tables.formats.sources import fingerprint
from fedbucket.tables.rows.left_out import LeftOut
from fedbucket.tables.rows.parsing import check_row_limit, read_blocks

log = logging.getLogger(__name__)

Item = TypeVar("Item")
Result = TypeVar("Result")

_MANIFEST = "manifest.json"
_FILL_SHARE = 0.9  # a partition fills this share of a block on average, so that it rarely needs a second one


class Engine(Protocol):
    """Applies a function to items in order, like `map`. It may run a call in another process, and more than once."""

    def __call__(self, function: Callable[[Item], Result], items: Sequence[Item], /) -> Iterator[Result]: ...


def map_in_process(function: Callable[[Item], Result], items: Sequence[Item], /) -> Iterator[Result]:
    """The default engine, which runs every call in this process."""
    return map(function, items)


class Manifest(BaseModel):
    """The index of a table's blocks. `build` is their folder, whose name is random so that two builds never mix."""

    build: str
    blocks: list[BlockInfo]
    left_out: LeftOut
    parsed_rows: int
    skipped_lines: int


def read_manifest(folder: Path) -> Manifest | None:
    """Return the manifest in a folder; None unless it and all its blocks are there."""
    try:
        manifest = Manifest.model_validate_json((folder / _MANIFEST).read_bytes())
        for block in manifest.blocks:
            if (folder / manifest.build / block.name).stat().st_size != block.size:
                return None
    except OSError, ValidationError:
        return None
    return manifest


def build_blocks(source: str | Path, plan: RowPlan, folder: Path, engine: Engine) -> Manifest:
    """Read a table once, and write its blocks into an empty folder.

    The coordinator chooses the inclusion criteria and can see a site fail, so a failure must not depend on who meets
    them. The row limit, the required disk space and the number of partitions therefore use the count of all rows.

    Raises:
        TaskError: the table is malformed, has too many rows or changed meanwhile, or the disk has too little space.
    """
    first_fingerprint = fingerprint(Path(source))
    row_bound = count_rows(source)  # an upper bound on the number of rows
    if row_bound > limits.MAX_ROWS:
        # The upper bound may be too high, so count the rows of one column exactly.
        check_row_limit(source, column=plan.wanted[0], max_rows=limits.MAX_ROWS)
    require_space(folder.parent, plan.disk_per_row * row_bound)
    log.info("dividing about %s rows into blocks in %s", f"{row_bound:,}", folder.parent)

    build_folder = folder / uuid4().hex
    block_rows = rows_within(limits.BLOCK_VALUES, len(plan.wanted))  # `wanted` lists the columns to read
    build_folder.mkdir(0o700)
    partition_count = int(row_bound / (_FILL_SHARE * block_rows)) + 1
    partitioner = Partitioner(build_folder / "part", plan, partition_count, block_rows)
    skipped: list[Skipped] = []
    for batch in read_blocks(source, plan.table, plan.wanted, skipped, is_streamed=True):
        partitioner.add(batch)
    if fingerprint(Path(source)) != first_fingerprint:
        raise TaskError(f"{source} changed while it was read. Nothing was sent: try again when it is complete")

    blocks, left_out_persons = _encode_partitions(source, partitioner.finish(), engine)
    for leftover in build_folder.glob("unfinished-*"):  # left by a worker that died
        leftover.unlink(missing_ok=True)
    # `statuses` counts the rows by what became of them. The partitioner never sees malformed lines, so their count
    # comes from `skipped` instead.
    _malformed, excluded, without_person, without_outcome, _used = partitioner.statuses.tolist()
    left_out_rows = LeftOut(len(skipped), excluded, without_person, without_outcome)
    manifest = Manifest(
        build=build_folder.name,
        blocks=blocks or [_write_empty_block(build_folder, plan)],
        left_out=left_out_persons if plan.per_person else left_out_rows,
        parsed_rows=int(partitioner.statuses.sum()),
        skipped_lines=len(skipped),
    )
    with open_private(folder / _MANIFEST) as file:
        file.write(manifest.model_dump_json().encode())
    megabytes = sum(info.size for info in blocks) / 1e6
    log.info("wrote %d blocks, %.0f MB in all", len(blocks), megabytes)
    return manifest


def _write_empty_block(build_folder: Path, plan: RowPlan) -> BlockInfo:
    """Write the only block of a table without usable rows, so that every table has at least one."""
    no_records = np.empty((0, plan.record_width), np.uint64)
    return write_records(build_folder / "empty.block", plan, no_records)


def with_progress(source: str | Path, results: Iterator[Result], sizes: Sequence[int]) -> Iterator[Result]:
    """Yield `results`, one per block, and report the progress. `sizes` has each block's size in bytes."""
    total = sum(sizes)
    done = 0
    with track_reading(Path(f"blocks of {Path(source).name}"), total) as advance:
        for size, result in zip(sizes, results, strict=True):
            yield result
            done += size
            advance(done / max(total, 1))


def _encode_partitions(
    source: str | Path, partitions: list[Partition], engine: Engine
) -> tuple[list[BlockInfo], LeftOut]:
    """Convert each partition to blocks and delete it. Return the blocks, and the counts of left-out persons."""
    blocks = []
    left_out = np.zeros(len(LeftOut._fields), np.int64)
    sizes = [partition.path.stat().st_size for partition in partitions]
    results = with_progress(source, engine(encode_partition, partitions), sizes)
    for partition, (new_blocks, left_out_persons) in zip(partitions, results, strict=True):
        partition.path.unlink()
        blocks += new_blocks
        left_out += left_out_persons
    return blocks, LeftOut(*left_out.tolist())
