"""Write one site's rows block by block, when `site_split.py` divides a large table among simulated sites."""

import io
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import csv, parquet

_GROUPS_PER_PART = 64  # row groups per file; limited because a Parquet writer keeps all their metadata in memory


class CsvFile:
    """A text file that receives Arrow tables of strings."""

    def __init__(self, path: Path, separator: str) -> None:
        self._path = path
        self._separator = separator

    def append(self, rows: Any) -> None:
        """Write more rows."""
        try:
            content = self._format(rows, quoting="none")  # a file without quotes is smaller, and is read faster
        except pa.ArrowInvalid:  # a cell contains a separator, a quotation mark or a line break
            content = self._format(rows, quoting="needed")
        self._path.touch(0o600)
        with self._path.open("ab") as file:
            file.write(content)

    def close(self) -> None:
        """Do nothing: the file is open only while it is written."""

    def _format(self, rows: Any, quoting: str) -> bytes:
        content = io.BytesIO()
        options = csv.WriteOptions(
            include_header=not self._path.exists(), delimiter=self._separator, quoting_style=quoting
        )
        csv.write_csv(rows, content, options)
        return content.getvalue()


class ParquetFolder:
    """A folder of Parquet files that receives Arrow tables.

    The tables may come from several input files with different column types. A change of types starts a new file.
    """

    def __init__(self, path: Path) -> None:
        path.mkdir(0o700)
        self._path = path
        self._num_parts = 0
        self._groups_in_part = 0
        self._writer: Any = None

    def append(self, rows: Any) -> None:
        """Write more rows."""
        if self._writer is None or self._groups_in_part == _GROUPS_PER_PART or self._writer.schema != rows.schema:
            self.close()
            part = self._path / f"part-{self._num_parts:06}.parquet"
            part.touch(0o600)
            self._writer = parquet.ParquetWriter(part, rows.schema)
            self._groups_in_part = 0
            self._num_parts += 1
        self._writer.write_table(rows)
        self._groups_in_part += 1

    def close(self) -> None:
        """Complete the last file."""
        if self._writer is not None:
            self._writer.close()
