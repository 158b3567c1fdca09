"""The limits on a table that the console scores. Its page holds all predictions, so their number must be bounded."""

import io
import re
from contextlib import suppress

from fedbucket.protocol.errors import LimitExceeded, TaskError
from fedbucket.protocol.settings import Table
from fedbucket.tables.detect.detection import find_layout
from fedbucket.tables.formats.sources import Source, read_names, read_raw
from fedbucket.ui.console.pages import TOO_LARGE, UPLOAD_LIMIT, UPLOAD_MEGABYTES, UPLOAD_ROWS


def require_few_rows(source: Source, table: Table) -> None:
    """Raise LimitExceeded as soon as more than `UPLOAD_ROWS` rows have been read, whatever an archive expands to."""
    rows = 0
    with suppress(TaskError):  # detecting the file's format corrects its layout, or reports it
        source = find_layout(source, table, only=table.inputs).source
        first_column = read_names(source)[:1]
        for block in read_raw(source, first_column):
            rows += max(map(len, block.columns.values()), default=0)
            if rows > UPLOAD_ROWS:
                break
    if rows > UPLOAD_ROWS:
        raise _too_many_rows()


def _too_many_rows() -> LimitExceeded:
    return LimitExceeded(f"The file has too many rows. {TOO_LARGE}")


class Predictions(io.StringIO):
    """Collects CSV text, which is written one row at a time, and raises LimitExceeded once it is too much.

    Args:
        horizon: for a survival model's risks, the name of its time column and the horizon. Each row then ends with it.
    """

    def __init__(self, horizon: tuple[str, str] | None) -> None:
        super().__init__(newline="")
        self._horizon = horizon
        self._lines = 0

    def write(self, line: str, /) -> int:
        if self._horizon is not None:
            time_column, time = self._horizon
            cell = time if self._lines else re.sub(r"\W+", "_", f"horizon_{time_column}")
            line = f"{line.removesuffix('\n')},{cell}\n"
        if self._lines > UPLOAD_ROWS:  # the first line is the header
            raise _too_many_rows()
        if self.tell() + len(line) > UPLOAD_LIMIT:
            raise LimitExceeded(f"The predictions would take more than {UPLOAD_MEGABYTES} MB. {TOO_LARGE}")
        self._lines += 1
        return super().write(line)
