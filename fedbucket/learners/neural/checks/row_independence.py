"""Does one row bear on the others before training sees them? Then noise for one row does not hide it.

A task that standardises by the mean of its own rows moves all of them when one leaves. This is tried on an extract of
the data, so that it costs little whatever their size: it is loaded whole, and again without one row. Row by row the
most extreme one is left out, since a largest value is moved by no other.
"""

import logging
import math
import re
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from fedbucket.files import private_scratch
from fedbucket.learners.neural.data.collation import collate_examples, tensors_of_task
from fedbucket.learners.neural.data.structures import list_tensors
from fedbucket.learners.neural.task import Task
from fedbucket.protocol.errors import FedbucketError, TaskError, UnsupportedModel
from fedbucket.protocol.notices import Notice
from fedbucket.tables.formats.sources import scratch_of

log = logging.getLogger(__name__)

_ROWS = 200  # of the extract
_HEAD = 2**20  # bytes of a text, from which its rows are taken
_LARGEST = 2**28  # bytes of an archive, which cannot be read in part: more would take minutes
_TRIES = 5  # rows that are left out, one after the other, until one of them is a row of the training split
_NUMBER = re.compile(rb"[-+]?\d+(?:\.\d+)?(?:[eE][-+]?\d+)?")

_MOST_ROWS = 20_000  # of a second extract, for a task that holds out the rows beyond a fixed position
_FEWEST_FILES = 20  # of one type, from which a folder has one file per example
_WARNED_FORMATS = (".npy", ".parquet")  # 0.3.0 started studies on these untried, so their rounds only warn

POSITIONAL_SPLIT = Notice(
    "positional-split",
    "The task splits rows by position or by a seeded shuffle, so ε does not hold for one example.",
    "Removing one row moves others into or out of training.",
    "In data(), hold rows out by their content, as these lines do for a list of rows.",
    (
        "from zlib import crc32",
        "held_out = [crc32(repr(row).encode()) % 5 == 0 for row in rows]",
        'rows = [row for row, out in zip(rows, held_out) if split == "test" or out != (split == "train")]',
    ),
)

Extract = Callable[[Path, Collection[int]], None]  # writes the extract without some rows
Rows = Counter[bytes]
Moved = Literal["values", "split", "several"] | None


def find_dependence(task: Task, source: str) -> Notice | None:
    """Return how one row of `source` changes the values or the split of others.

    Returns:
        None if it does not, or if that cannot be tried: the data have no known format, or the task takes no extract.
    """
    return _describe(task, source, _try_extracts(task, source))


def refuse_rows_that_lean_on_others(task: Task, source: str) -> str | None:
    """Return what a round logs about dependent rows. A split by position stops no round: a study may have started.

    Raises:
        UnsupportedModel: one row changes the values of others, in a text or `.npz` table.
    """
    moved = _try_extracts(task, source)
    notice = _describe(task, source, moved)
    if moved == "values" and Path(source).suffix in _WARNED_FORMATS:
        return str(notice)
    if moved == "values":
        raise UnsupportedModel(f"{str(notice).removesuffix('.')}; nothing was charged")
    if moved == "several":
        return f"one row of {source} gives several training examples, and ε holds for each by itself, not for the row"
    remedy = "Hold rows out by their content: `fedbucket check` shows how"
    if notice is None:
        return None
    return f"{task.path}: {notice.sentence} {notice.detail} {remedy}"


def _describe(task: Task, source: str, moved: Moved) -> Notice | None:
    if moved != "values":
        return POSITIONAL_SPLIT if moved == "split" else None
    return Notice(
        "dependent-rows",
        f"{task.path}: removing one row from {source} changes the values of other rows that data() gives.",
        'It does if they are standardised by their own mean or largest value: unit "example" then protects nobody.',
        "Use constants that all clients agree on.",
    )


def _try_extracts(task: Task, source: str) -> Moved:
    moved: Moved = None
    with _trying(source) as folder:
        moved = _moved(task, Path(source), folder)
    if moved in ("values", "split"):
        return moved
    for size in (_ROWS, _MOST_ROWS):
        with _trying(source) as folder:
            has_moved = _moves_split(task, Path(source), folder, size)
            if has_moved is not None:
                return "split" if has_moved else moved
        if not _has_validation(task, source):
            break
    return moved


def _has_validation(task: Task, source: str) -> bool:
    with suppress(TaskError):
        return bool(task.data(source, "validation"))
    return False


@contextmanager
def _trying(source: str) -> Iterator[Path]:
    """Yield a folder for extracts. A task that cannot read them is not judged."""
    with private_scratch(scratch_of(source)) as folder:
        try:
            yield folder
        except (FedbucketError, ImportError, OSError, TypeError, ValueError) as error:
            log.info("row independence was not checked: %s", error)


def _moves_split(task: Task, source: Path, folder: Path, size: int) -> bool | None:
    """Return whether removing many early rows and the last moves others between the splits; None if one is empty.

    A single row can leave a cut such as "the first 80 %" where it is.
    """
    write, rows = _open_rows(source, size)
    whole, again = (_load(task, write, folder / name / source.name, ()) for name in ("whole", "again"))
    train, held_out = whole
    if whole != again:
        return False
    removed = {row for row in range(rows // 2) if row % 3} | {rows - 1}
    fewer_train, fewer_held_out = _load(task, write, folder / "fewer" / source.name, removed)
    new = fewer_train - train
    if held_out and train and held_out != train:
        return bool(new & held_out or (fewer_held_out - held_out) & train)
    if 0 < train.total() < rows:  # the task shows no split with the rows that it holds out
        return 0 < new.total() <= fewer_train.total() / 2
    return None


def _moved(task: Task, source: Path, folder: Path) -> Moved:
    """Return what one row less changes of the others: their values, their split, or several examples at once."""
    write, order = _extracts(source)
    whole, again = (_load(task, write, folder / name / source.name, ()) for name in ("whole", "again"))
    if whole != again:
        return None  # drawn anew at each load: nothing can be told
    train, held_out = whole
    moved: Moved = None
    for row in order[:_TRIES]:
        less, _ = _load(task, write, folder / str(row) / source.name, [int(row)])
        new = less - train
        # Some tasks show no split in which the rows are that they hold out. A mean moves more than half of all rows.
        hidden = len(order) > train.total() + held_out.total()
        if new - held_out and (not hidden or new.total() > less.total() / 2):
            return "values"
        if new:
            moved = "split"
        elif (train - less).total() > 1:
            moved = moved or "several"
    return moved


def _load(task: Task, write: Extract, path: Path, without: Collection[int]) -> tuple[Rows, Rows]:
    """Return the rows of the training split and of the validation split of an extract."""
    path.parent.mkdir()
    write(path, without)
    train = _rows(task, task.data(str(path), "train"))
    held_out = Rows()
    with suppress(TaskError):  # a task need not have a validation split
        held_out = _rows(task, task.data(str(path), "validation"))
    return train, held_out


def _rows(task: Task, dataset: Any) -> Rows:
    tensors = None if dataset is None else tensors_of_task(task, dataset)
    if tensors is not None:
        arrays = [tensor.numpy() for tensor in tensors]
        return Counter(b"".join(part.tobytes() for part in row) for row in zip(*arrays, strict=True))
    with task.blamed("data()"):
        rows = [collate_examples(task, [dataset[index]]) for index in range(len(dataset or ()))]
    return Counter(b"".join(part.numpy().tobytes() for part in list_tensors(row)) for row in rows)


def _extracts(source: Path, size: int = _ROWS) -> tuple[Extract, NDArray[np.int64]]:
    """Return what writes an extract of a table, and its rows, the most extreme first; raises ValueError for others."""
    if source.suffix == ".npz":
        return _of_arrays(source, size)
    if source.suffix == ".npy":
        return _of_array(source, size)
    if source.suffix == ".parquet":
        return _of_parquet(source, size)
    with source.open("rb") as file:
        head = file.read(_HEAD)
    found = head.splitlines(keepends=True)
    header, *lines = found if len(head) < _HEAD else found[:-1]  # the last line may be cut off
    lines = lines[:size]
    if b"\0" in head or len(lines) < 3:
        raise ValueError(f"{source} is not a table with one row per line")

    def write(path: Path, without: Collection[int]) -> None:
        path.write_bytes(b"".join([header, *(line for row, line in enumerate(lines) if row not in without)]))

    numbers = [[float(number) for number in _NUMBER.findall(line)] for line in lines]
    width = max(map(len, numbers))
    return write, _extreme_first(np.array([row if len(row) == width else [0.0] * width for row in numbers]))


def _of_arrays(source: Path, size: int) -> tuple[Extract, NDArray[np.int64]]:
    if source.stat().st_size > _LARGEST:
        raise ValueError(f"{source} is read as a whole, and has more than {_LARGEST} bytes")
    with np.load(source) as file:
        arrays = dict(file)
    longest = max(len(array) for array in arrays.values() if array.ndim)
    rows = {name: array[:size] for name, array in arrays.items() if array.ndim and len(array) == longest}

    def write(path: Path, without: Collection[int]) -> None:
        less = {name: np.delete(array, list(without), axis=0) for name, array in rows.items()}
        np.savez(path, **{**arrays, **less})

    return write, _order_rows(list(rows.values()), min(longest, size))


def _of_array(source: Path, size: int) -> tuple[Extract, NDArray[np.int64]]:
    array = np.load(source, mmap_mode="r")[:size]

    def write(path: Path, without: Collection[int]) -> None:
        np.save(path, np.delete(array, list(without), axis=0))

    return write, _order_rows([array], len(array))


def _order_rows(arrays: Sequence[NDArray[Any]], rows: int) -> NDArray[np.int64]:
    """Return the rows of equally long arrays, the most extreme first. The larger extract needs no order."""
    flat = [array.reshape(rows, -1) for array in arrays if array.dtype.kind in "iuf"]
    if not flat or rows > _ROWS:
        return np.arange(rows)
    table = np.concatenate(flat, axis=1).astype(np.float64)
    return _extreme_first(table[:, ~np.isnan(table).all(axis=0)])


def _open_rows(source: Path, size: int) -> tuple[Extract, int]:
    """Return what writes an extract of any known format, and its number of rows."""
    if source.is_dir():
        return _of_folder(source)
    write, order = _extracts(source, size)
    return write, len(order)


def _of_parquet(source: Path, size: int) -> tuple[Extract, NDArray[np.int64]]:
    import pyarrow.parquet  # optional, but the task has read this file

    with pyarrow.parquet.ParquetFile(source) as file:
        table = pyarrow.Table.from_batches(islice(file.iter_batches(size), 1), file.schema_arrow)

    def write(path: Path, without: Collection[int]) -> None:
        pyarrow.parquet.write_table(table.filter([row not in without for row in range(len(table))]), path)

    is_integer = pyarrow.types.is_integer
    is_floating = pyarrow.types.is_floating
    numbers = [column.to_numpy() for column in table.columns if is_integer(column.type) or is_floating(column.type)]
    return write, _order_rows(numbers, len(table))


def _of_folder(source: Path) -> tuple[Extract, int]:
    """Take the files of the most frequent type as the rows. An extract has copies of some, and of all other files."""
    files = sorted(file for file in source.rglob("*") if file.is_file())
    suffix, number = max(Counter(file.suffix for file in files).items(), key=lambda item: item[1])
    if number < _FEWEST_FILES:
        raise ValueError(f"{source} does not have one file per example")
    rows = [file for file in files if file.suffix == suffix][:: math.ceil(number / _ROWS)]
    others = [file for file in files if file.suffix != suffix]

    def write(path: Path, without: Collection[int]) -> None:
        for file in (*others, *(file for row, file in enumerate(rows) if row not in without)):
            copy = path / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)

    if sum(file.stat().st_size for file in (*others, *rows)) > _LARGEST:
        raise ValueError(f"an extract of {source} has more than {_LARGEST} bytes")
    return write, len(rows)


def _extreme_first(table: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return the rows, first those that alone hold the largest or the least value of most columns."""
    ends = [table == end for end in (np.nanmax(table, axis=0), np.nanmin(table, axis=0))]
    return np.argsort(-sum((end & (end.sum(axis=0) == 1)).sum(axis=1) for end in ends), kind="stable")
