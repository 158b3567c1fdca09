"""Write and read a block: one of the files in which a site keeps the parsed rows of a table too large for memory.

The file has no header. It stores the columns one after another, each with the training rows first, and each padded to a
whole number of 64-bit words. The row counts are in the manifest, which `building.py` writes.
"""

import math
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol import system
from fedbucket.protocol.errors import BlockLost
from fedbucket.scratch import open_private
from fedbucket.tables.blocks.plan import WORD_BYTES, RowPlan
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.left_out import LeftOut


class BlockInfo(NamedTuple):
    """A block's entry in the manifest.

    Attributes:
        training, held_out: the numbers of rows.
        training_units, held_out_units: the summed weights of these rows. This is the number of persons if the study
            protects persons, and otherwise the number of rows.
        size: the file's size in bytes.
        checksum: the sum of the file's 64-bit words, which detects accidental damage.
    """

    name: str
    training: int
    held_out: int
    training_units: float
    held_out_units: float
    size: int
    checksum: int


class BlockFile(NamedTuple):
    """A block's location and layout.

    Attributes:
        left_out: in the first block, the whole table's counts of left-out rows or persons. Other blocks have zeros.
    """

    folder: Path
    plan: RowPlan
    info: BlockInfo
    left_out: LeftOut

    def read(self, with_persons: bool = False) -> Split:
        """Return the block's rows; raises BlockLost if the file is missing or damaged.

        Args:
            with_persons: return each row's person index even if the plan does not ask for it (`keeps_persons`). The
                block stores that index whenever the study has a person column.
        """
        plan = self.plan
        info = self.info
        path = self.folder / info.name
        try:
            words = np.fromfile(path, np.uint64)
        except OSError as error:
            raise describe_loss(path, str(error.strerror)) from error
        if words.nbytes != info.size or int(words.sum()) != info.checksum:
            raise describe_loss(path, "it is damaged")
        num_rows = info.training + info.held_out

        def next_column(dtype: type[Any]) -> NDArray[Any]:
            nonlocal words
            array: NDArray[Any] = words.view(dtype)[:num_rows]
            used_words = math.ceil(array.nbytes / WORD_BYTES)  # each column is padded to whole words
            words = words[used_words:]
            return array

        values = {name: next_column(dtype) for name, dtype in plan.cell_types.items()}
        weights = next_column(np.float64)
        persons = next_column(np.int64) if plan.table.person else None
        # `own_person` is the person column in the site's own settings, and `table.person` is the study's.
        own_persons = next_column(np.int64) if plan.own_person else None
        if not with_persons and not plan.keeps_persons:
            persons = None
        rows = Columns(values, weights, persons, own_persons)
        training = rows.take(slice(0, info.training))
        held_out = rows.take(slice(info.training, None))
        return Split(training, held_out, self.left_out)


def write_block(path: Path, rows: Columns, training: int) -> BlockInfo:
    """Write a block whose first `training` rows are for training. An existing file is replaced atomically."""
    arrays = [*rows.values.values(), rows.weights]
    arrays += [array for array in (rows.persons, rows.own_persons) if array is not None]
    unfinished = path.with_name(f"unfinished-{uuid4().hex}")
    size = 0
    checksum = 0
    with open_private(unfinished) as file:
        for array in arrays:
            padding = bytes(-array.nbytes % WORD_BYTES)  # zeros up to the next whole word
            data = array.tobytes() + padding
            size += file.write(data)
            checksum += int(np.frombuffer(data, np.uint64).sum())
    system.retry_while_busy(lambda: unfinished.replace(path))
    return BlockInfo(
        name=path.name,
        training=training,
        held_out=len(rows) - training,
        training_units=float(rows.weights[:training].sum()),
        held_out_units=float(rows.weights[training:].sum()),
        size=size,
        checksum=checksum % 2**64,  # wraps around like the reader's sum in uint64
    )


def describe_loss(path: Path, reason: str) -> BlockLost:
    """Return the error for a file of the scratch folder that cannot be used."""
    return BlockLost(
        f"{path}: cannot read this block of the table: {reason}. Nothing was sent, and the next attempt rebuilds it"
    )
