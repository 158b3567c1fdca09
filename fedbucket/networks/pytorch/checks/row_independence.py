"""Detect preprocessing that makes rows depend on each other, which breaks example-level differential privacy.

The noise hides a change in one training example. But if a task standardises by the mean of its own rows, for example,
removing one row changes all examples. The check has the task load a small copy of the data, an *extract*: once whole,
and again without one row. Rows with a column's maximum or minimum are removed first, because only their removal exposes
scaling by that maximum or minimum.

A *hidden* row is a row of the extract that the task's data() returns in neither the training nor the validation split.
"""

import logging
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Literal

from fedbucket.files import private_scratch
from fedbucket.networks.pytorch.checks.extracts import EXTRACT_ROWS, Extract, open_extract, open_table_extract
from fedbucket.networks.pytorch.data.collation import collate_examples, tensors_of_task
from fedbucket.networks.pytorch.data.structures import list_tensors
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import FedbucketError, TaskError, UnsupportedModel
from fedbucket.protocol.notices import Notice
from fedbucket.tables.formats.sources import scratch_of

log = logging.getLogger(__name__)

_TRIES = 5  # this many rows are removed in turn, so that at least one is likely to be a training row
_SAMPLE_STRIDE = 7  # shares no factor with the usual rules, which hold out one id in 2, 3, 4, 5 or 10
_SHUFFLED_SHARE = 0.1  # of the held-out rows; a random split of 80 to 20 moves 0.64 of them
_LARGE_EXTRACT_ROWS = 20_000  # for a task that holds out the rows beyond a fixed position

POSITIONAL_SPLIT = Notice(
    "positional-split",
    "The task splits rows by position or by a shuffle, so ε does not hold for one example.",
    "Removing one row moves others into or out of training.",
    "In data(), hold rows out by their content, as these lines do for a list of rows. If persons have several rows, "
    "hash the person's identifier instead.",
    (
        "from zlib import crc32",
        "held_out = [crc32(repr(row).encode()) % 5 == 0 for row in rows]",
        'rows = [row for row, out in zip(rows, held_out) if split == "test" or out != (split == "train")]',
    ),
)

Rows = Counter[bytes]
"""A data set as a multiset of its rows' bytes."""
Moved = Literal["values", "split", "several"] | None
"""The effect of removing a row from the source.

- "values": other rows change their values.
- "split": other rows move into or out of the training split.
- "several": several training examples disappear with the row.
- None: no such effect was seen.
"""


def find_dependence(task: Task, source: str) -> Notice | None:
    """Return a notice if removing one row of `source` changes the values or the split of other rows.

    Returns:
        None if neither change is found, or if the check cannot run because the data have an unknown format or the task
        cannot read an extract.
    """
    return _describe(task, source, _find_removal_effect(task, source))


def check_row_independence(task: Task, source: str) -> str | None:
    """Refuse dependent rows before a round, or return a warning about them. None means that nothing was found.

    A row that gives several examples only warns: ε is stated per example, and one long row could decide a refusal.

    Raises:
        UnsupportedModel: one row changes the values or the split of others.
    """
    effect = _find_removal_effect(task, source)
    notice = _describe(task, source, effect)
    if notice is not None:
        where = f"{task.path}: " if effect == "split" else ""
        consequence = (
            "The site sends no update, and nothing was charged for this round. If the study has started, its ε does "
            "not hold for earlier rounds: ask the coordinator to stop it, and to start a new one with the repaired task"
        )
        raise UnsupportedModel("\n".join([f"{where}{notice}", *notice.snippet_lines, consequence]))
    if effect == "several":
        return f"one row of {source} gives several training examples, so ε holds per example, and not for the row"
    return None


def has_dependent_held_out_rows(task: Task, source: str) -> bool:
    """Return whether removing rows of `source` is seen to change other held-out rows, or to hold out new ones."""
    with private_scratch(scratch_of(source)) as folder, _skipping_on_error():
        name = Path(source).name
        write_extract, removals = _plan_removals(Path(source))
        splits = _load_if_repeatable(task, write_extract, folder, name)
        if splits is None:
            return False
        _, held_out = splits
        for number, removed in enumerate(removals):
            with _skipping_on_error():  # a task that cannot load one extract may still load the next
                _, reduced_held_out = _load(task, write_extract, folder / str(number) / name, without=removed)
                if reduced_held_out - held_out:
                    return True
    return False


def _plan_removals(source: Path) -> tuple[Extract, list[Collection[int]]]:
    """Return the function that writes an extract, and the sets of rows to remove from it in turn.

    The extreme rows of the held-out split need not be those of the file. So every row is also removed with one half of
    the extract. Small samples of a table expose a maximum that several rows share.
    """
    removals: list[Collection[int]] = []
    if source.is_dir():
        write_extract, row_count = open_extract(source, EXTRACT_ROWS)
    else:
        write_extract, rows_extreme_first = open_table_extract(source)
        row_count = len(rows_extreme_first)
        removals += [[int(row)] for row in rows_extreme_first[:_TRIES]]
        for offset in range(_SAMPLE_STRIDE):
            removals.append({row for row in range(row_count) if row % _SAMPLE_STRIDE != offset})
    return write_extract, [*removals, range(0, row_count, 2), range(1, row_count, 2)]


def _describe(task: Task, source: str, effect: Moved) -> Notice | None:
    if effect == "split":
        return POSITIONAL_SPLIT
    if effect != "values":
        return None
    return Notice(
        "dependent-rows",
        f"{task.path}: removing one row from {source} changes the values of other rows that data() gives.",
        'This happens if rows are scaled by their own mean or maximum: unit "example" then protects nobody.',
        "Use constants that all sites agree on.",
    )


def _find_removal_effect(task: Task, source: str) -> Moved:
    """Remove single rows from an extract, and then many rows. Return the most serious effect on the other rows.

    "values" is the most serious effect, followed by "split" and then "several".
    """
    effect: Moved = None
    with private_scratch(scratch_of(source)) as folder, _skipping_on_error():
        effect = _remove_single_rows(task, Path(source), folder)
    if effect in ("values", "split"):
        return effect

    for size in (EXTRACT_ROWS, _LARGE_EXTRACT_ROWS):
        with private_scratch(scratch_of(source)) as folder, _skipping_on_error():
            has_moved = _moves_split(task, Path(source), folder, size)
            if has_moved:
                return "split"
            is_conclusive = has_moved is not None
            if is_conclusive:
                return effect
        # The check failed, or the task held out no row of this extract. A larger extract is worth trying only if the
        # task does hold out rows of the whole source.
        if not _has_validation(task, source):
            break
    return effect


def _has_validation(task: Task, source: str) -> bool:
    with suppress(TaskError):
        return bool(task.data(source, "validation"))
    return False


@contextmanager
def _skipping_on_error() -> Iterator[None]:
    """Log the error and skip the rest of the block, if an extract cannot be written or read."""
    try:
        yield
    except (FedbucketError, ImportError, OSError, TypeError, ValueError) as error:
        log.info("row independence was not checked: %s", error)


def _moves_split(task: Task, source: Path, folder: Path, size: int) -> bool | None:
    """Return whether removing many rows moves other rows between the training and validation splits.

    The check removes the last row, and two of every three rows in the extract's first half. Removing a single row would
    not be enough, because a split such as "the first 80 %" may then still fall between the same two rows.

    Returns:
        None if the task holds out no rows of this extract, so that the check is inconclusive. If two loads of the same
        extract differ, the result is whether they split its rows at random.
    """
    write_extract, row_count = open_extract(source, size)
    train, held_out = _load(task, write_extract, folder / "whole" / source.name, without=())
    train_again, held_out_again = _load(task, write_extract, folder / "again" / source.name, without=())
    if (train, held_out) != (train_again, held_out_again):
        return _is_shuffled(train, held_out, held_out_again)

    first_half = range(row_count // 2)
    every_third = first_half[::3]
    removed = set(first_half) - set(every_third)
    removed.add(row_count - 1)
    reduced_train, reduced_held_out = _load(task, write_extract, folder / "fewer" / source.name, without=removed)
    new_train = reduced_train - train
    new_held_out = reduced_held_out - held_out
    # A task that ignores the requested split returns the same rows for both.
    has_two_splits = bool(held_out) and bool(train) and held_out != train
    if has_two_splits:
        moved_to_training = new_train & held_out
        moved_to_validation = new_held_out & train
        return bool(moved_to_training or moved_to_validation)

    has_hidden_rows = 0 < train.total() < row_count
    if has_hidden_rows:
        # If only a few training rows are new, they were hidden before, and so the split has moved. If most rows are
        # new, their values have changed instead.
        are_most_new = new_train.total() > reduced_train.total() / 2
        return bool(new_train) and not are_most_new
    return None


def _is_shuffled(train: Rows, held_out: Rows, held_out_again: Rows) -> bool:
    """Return whether a second load holds out many training rows. Random augmentation gives new rows instead."""
    newly_held_out = held_out_again.keys() - held_out.keys()
    return len(newly_held_out & train.keys()) > _SHUFFLED_SHARE * held_out_again.total()


def _remove_single_rows(task: Task, source: Path, folder: Path) -> Moved:
    """Remove single rows in turn, and return the most serious effect on the others."""
    write_extract, rows_extreme_first = open_table_extract(source)
    splits = _load_if_repeatable(task, write_extract, folder, source.name)
    if splits is None:
        return None
    train, held_out = splits
    has_hidden_rows = len(rows_extreme_first) > train.total() + held_out.total()

    effect: Moved = None
    for row in rows_extreme_first[:_TRIES]:
        reduced_train, _ = _load(task, write_extract, folder / str(row) / source.name, without=[int(row)])
        new_rows = reduced_train - train
        unknown_rows = new_rows - held_out  # rows that were in neither split before
        # An unknown row is either a hidden row that has moved into training, or a row whose values have changed. Their
        # number tells which: a shifted split moves only a few rows, whereas a changed mean alters most rows.
        are_most_new = new_rows.total() > reduced_train.total() / 2
        could_have_been_hidden = has_hidden_rows and not are_most_new
        if unknown_rows and not could_have_been_hidden:
            return "values"
        lost_rows = train - reduced_train
        if new_rows:
            effect = "split"
        elif effect is None and lost_rows.total() > 1:
            effect = "several"
    return effect


def _load_if_repeatable(task: Task, write_extract: Extract, folder: Path, name: str) -> tuple[Rows, Rows] | None:
    """Return the splits of the whole extract; None if two loads differ, so that no comparison is possible."""
    splits = _load(task, write_extract, folder / "whole" / name, without=())
    reloaded = _load(task, write_extract, folder / "again" / name, without=())
    return splits if splits == reloaded else None


def _load(task: Task, write_extract: Extract, path: Path, without: Collection[int]) -> tuple[Rows, Rows]:
    """Return the rows of the training split and of the validation split of an extract."""
    path.parent.mkdir()
    write_extract(path, without)
    train = _encode_rows(task, task.data(str(path), "train"))
    held_out = Rows()
    with suppress(TaskError):  # a task need not have a validation split
        held_out = _encode_rows(task, task.data(str(path), "validation"))
    return train, held_out


def _encode_rows(task: Task, dataset: Any) -> Rows:
    """Return a data set as a multiset of its rows' bytes."""
    counts = Rows()
    if dataset is None:
        return counts
    tensors = tensors_of_task(task, dataset)
    if tensors is not None:
        arrays = [tensor.numpy() for tensor in tensors]
        for parts in zip(*arrays, strict=True):
            counts[b"".join(part.tobytes() for part in parts)] += 1
        return counts

    with task.blamed("data()"):
        rows = [collate_examples(task, [dataset[index]]) for index in range(len(dataset))]
    for row in rows:
        row_bytes = b"".join(part.numpy().tobytes() for part in list_tensors(row))
        counts[row_bytes] += 1
    return counts
