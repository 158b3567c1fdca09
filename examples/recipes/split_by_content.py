"""Split rows by their person's identifier, so that removing one row moves no other row to another split."""

from collections.abc import Mapping, Sequence
from zlib import crc32

Row = Mapping[str, str]


def is_held_out(identifier: str) -> bool:
    """Hold out a fifth of the persons.

    Read the identifier as text, because one empty cell can turn 17 into 17.0 in all other rows.

    If the rows have no identifier and each person has one row, pass `repr(row)` instead. It must show the row's whole
    content, and nothing else, such as an index. For a data frame, start from `frame.values.tolist()`. For images, and
    for arrays of over 1,000 values, `repr` omits content, so hash `row.tobytes()`.
    """
    return crc32(identifier.encode()) % 5 == 0


def select_split(rows: Sequence[Row], split: str) -> list[Row]:
    """Return the rows for a task's `data(source, split)`. The split "test" has all rows of its own source."""
    if split == "test":
        return list(rows)
    if split == "validation":
        return [row for row in rows if is_held_out(row["patient_id"])]
    return [row for row in rows if not is_held_out(row["patient_id"])]
