"""Open a site's table and read its unparsed cells, whatever the file format.

A table is one file, a folder of images, or a folder of *shards*: files that each hold some of the rows. This reader
serves studies with `[table] version = 2`. Older studies use `reading.py`.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol, Self
from urllib.parse import unquote

from fedbucket.protocol.errors import LimitExceeded, TaskError
from fedbucket.protocol.file_names import is_system_file, list_matching
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.formats import workbooks
from fedbucket.tables.formats.delimited import open_delimited
from fedbucket.tables.formats.image_folders import find_manifest, has_images, open_image_folder
from fedbucket.tables.formats.limits import MAX_COLUMNS
from fedbucket.tables.formats.made_up import require_marker, require_real_rows
from fedbucket.tables.formats.normalising import name_key, tidy_text
from fedbucket.tables.formats.progress import Advance, track_reading
from fedbucket.tables.formats.raw import RawColumn, RawTable, Skipped, require_library
from fedbucket.tables.formats.reading import default_column_name, describe_missing
from fedbucket.tables.formats.stale_parts import require_committed_parts

_NOT_TABLES = {".crc", ".json", ".md", ".pdf", ".log", ".sas7bcat", ".toml", ".yaml", ".yml"}
_HIVE_NULL = "__HIVE_DEFAULT_PARTITION__"


class RemoteImages(Protocol):
    """Images that are not on the local disk, by their paths in a table."""

    def stamp(self, path: str) -> bytes | None:
        """Return 32 bytes that change with the image, without reading it; None if there is no such image."""

    def read(self, path: str) -> bytes:
        """Download an image; raises UnreadableInput."""

    def digest(self, path: str) -> bytes:
        """Return an image's SHA-256, downloading it at most once. The digest is empty if the image cannot be read."""


class Source(str):
    """A local path, as a task's `data()` receives it, that also carries the site's *declaration*.

    The declaration is the `[file]` section of client.toml, which states how the site's file is written.
    """

    declared = FileFormat()
    images: RemoteImages | None = None  # access to the images, if the local folder has only their names
    scratch: Path | None = None  # `scratch` in the site's client.toml

    @classmethod
    def of(cls, path: str | Path, declared: FileFormat | None) -> Self:
        """Return `path` with a declaration. If `path` is already a `Source`, its `images` and `scratch` are kept."""
        source = cls(path)
        source.declared = declared or FileFormat()
        source.images = remote_images_of(path)
        source.scratch = scratch_of(path)
        return source


def remote_images_of(source: str | Path) -> RemoteImages | None:
    """Return the remote images that a `Source` carries; None if the images are local files."""
    if isinstance(source, Source):
        return source.images
    return None


def scratch_of(source: str | Path) -> Path | None:
    """Return the scratch folder that a path carries; None selects the default."""
    if isinstance(source, Source):
        return source.scratch
    return None


def declaration_of(source: str | Path) -> FileFormat:
    """Return the declaration that a path carries, or the defaults."""
    if isinstance(source, Source):
        return source.declared
    return FileFormat()


def with_reading(source: str | Path, version: int) -> Source:
    """Return a source whose cells are read by the rules of this `reading_version`."""
    return Source.of(source, declaration_of(source).model_copy(update={"reading_version": version}))


def with_fixed_codes(source: str | Path) -> Source:
    """Return a source whose labelled cells may be read by their codes. A private study must not assume that."""
    return Source.of(source, declaration_of(source).model_copy(update={"fixed_codes": True}))


class Part(NamedTuple):
    """A shard, or one declared sheet of it. Each part has a header of its own."""

    file: Path
    sheet: str | None = None

    def __str__(self) -> str:
        return str(self.file) if self.sheet is None else f"{self.file}, sheet {self.sheet!r}"

    def open(self, declared: FileFormat, *, skip_empty: bool = False) -> RawTable:
        """Open the part; raises TaskError."""
        return open_file(self.file, declared.model_copy(update={"sheet": self.sheet}), skip_empty=skip_empty)


class Origin(NamedTuple):
    """Where a block is read from. `positions` has the place in the header of each requested column that is in it."""

    part: Part
    table: RawTable
    positions: dict[str, int]


class RawBlock(NamedTuple):
    """Consecutive rows: the columns by requested name, and the separator of their file."""

    columns: dict[str, RawColumn]
    separator: str
    origin: Origin | None = None


def list_shards(path: Path) -> list[Path]:
    """Return the file itself, or the table files below a folder, without hidden, empty and metadata files.

    A folder of images has a single shard: the table file that lists the images, or else the folder itself.
    """
    if not path.is_dir():
        return [path]
    if has_images(path):
        return [find_manifest(path) or path]
    shards = [file for file in sorted(path.rglob("*")) if _is_shard(path, file)]
    require_committed_parts(path, shards)  # raises only for a versioned table, or an unfinished or overwritten export
    if not shards:
        raise TaskError(f"{path}: expected table files in this folder, got none")
    return shards


def list_parts(source: str | Path) -> list[Part]:
    """Return a table's parts in the order in which they are read."""
    sheets = declaration_of(source).sheets
    parts = []
    for shard in list_shards(Path(source)):
        if sheets and detect_kind(shard) == "workbook":
            parts += [Part(shard, sheet) for sheet in sheets]
        else:
            parts.append(Part(shard))
    return parts


def list_skipped_files(folder: Path, shards: Iterable[Path]) -> list[Path]:
    """Return the files below a folder that are not read, and that a person may have put there."""
    if not folder.is_dir() or has_images(folder):
        return []
    skipped = []
    for file in sorted(set(folder.rglob("*")).difference(shards)):
        relative = file.relative_to(folder)
        is_hidden = is_system_file(relative) or any(part.startswith((".", "~$")) for part in relative.parts)
        is_marker = file.name.startswith("_") and not file.suffix  # such as _SUCCESS
        if file.is_file() and not is_hidden and not is_marker:
            skipped.append(relative)
    return skipped


def _is_shard(folder: Path, file: Path) -> bool:
    for part in file.relative_to(folder).parts:
        is_metadata = part.startswith("_") and "=" not in part  # _year=2026 is a Hive partition
        if is_metadata or part.startswith((".", "~$")):  # hidden files, and Excel's lock files
            return False
    if file.suffix.lower() in _NOT_TABLES or is_system_file(file.relative_to(folder)):
        return False
    file.lstat()  # raises for a forbidden or overlong path, which `is_file` may silently take for no file
    return file.is_file() and file.stat().st_size > 0


def fingerprint(path: Path) -> tuple[object, ...]:
    """Return a value that changes when a file, or any file of a folder, changes."""
    entries = list_matching(path, "**/*") if path.is_dir() else [path]
    files = (entry for entry in entries if entry.is_file())
    return tuple((file, file.stat().st_mtime_ns, file.stat().st_size) for file in files)


def detect_kind(path: Path) -> str:
    """Return "parquet", "workbook", "statistical", "images" or "text"; raises TaskError if it cannot be read."""
    if path.is_dir():  # a shard is a folder only if it holds images: see `list_shards`
        return "images"
    try:
        with path.open("rb") as file:
            head = file.read(16)
    except OSError as error:
        raise TaskError(f"{path}: expected a table file: {error.strerror or error}") from error
    if head.startswith(b"SQLite format 3"):
        raise TaskError(f"{path}: expected a table file, got a database: export the table as Parquet or CSV")
    if _is_parquet(path, head):
        return "parquet"
    if path.suffix.lower() in workbooks.STATISTICAL:
        return "statistical"
    if workbooks.is_workbook(path, head):
        return "workbook"
    return "text"


def _is_parquet(path: Path, head: bytes) -> bool:
    """Return whether `head`, the first bytes of a file, starts with Parquet's signature, "PAR1"."""
    if path.suffix.lower() == ".csv":
        # A CSV header may start with PAR1 too, so also require the first byte of a Parquet page header.
        return head.startswith(b"PAR1\x15")
    return head.startswith(b"PAR1")


def open_file(path: Path, declared: FileFormat, *, skip_empty: bool = False) -> RawTable:
    """Open one file; raises TaskError, also if its format needs a library that is not installed."""
    kind = detect_kind(path)
    if kind == "images":
        return open_image_folder(path)
    if kind == "parquet":
        require_library(path, "pyarrow", "parquet")
        from fedbucket.tables.formats.arrow import open_parquet

        table = open_parquet(path)
    elif kind == "workbook":
        table = workbooks.open_workbook(path, declared, skip_empty=skip_empty)
    elif kind == "statistical":
        table = workbooks.open_statistical(path, declared, skip_empty=skip_empty)
    else:
        table = open_delimited(path, declared, skip_empty=skip_empty)
    require_readable_width(path, len(table.names))
    return replace(table, names=tidy_names(table.names))


def require_readable_width(source: str | Path, columns: int) -> None:
    """Raise LimitExceeded for a file or a data frame with more columns than can be read."""
    if columns > MAX_COLUMNS:
        raise LimitExceeded(f"{source}: expected at most {MAX_COLUMNS:,} columns, got {columns:,}: export fewer")


def tidy_names(labels: Iterable[object]) -> list[str]:
    """Return a header's labels as tidied column names. An empty label gets a default name from its position."""
    names = []
    for position, label in enumerate(labels, start=1):
        name = tidy_text(str(label))
        names.append(name or default_column_name(position))
    return names


def _parse_partitions(folder: Path, shard: Path) -> dict[str, str]:
    """Return the Hive partitions in a shard's path, such as {"year": "2026"} for year=2026/part.csv."""
    partitions = {}
    for part in shard.relative_to(folder).parts[:-1]:
        if "=" in part:
            name, _, value = part.partition("=")
            partitions[unquote(name)] = "" if value == _HIVE_NULL else unquote(value)
    return partitions


def read_names(source: str | Path) -> list[str]:
    """Return the column names of a table, followed by the names of its Hive partitions."""
    path = Path(source)
    first_shard = list_shards(path)[0]
    names = open_file(first_shard, declaration_of(source)).names
    return names + [name for name in _parse_partitions(path, first_shard) if name not in names]


def require_header(source: str | Path, wanted: Sequence[str], *, only_real: bool = False) -> None:
    """Raise TaskError unless every shard has each wanted column once, as `read_raw` requires."""
    path = Path(source)
    declared = declaration_of(source)
    for part in list_parts(source):
        names = part.open(declared).names
        if only_real:
            require_real_rows(part.file, names)
        partitions = [name for name in _parse_partitions(path, part.file) if name not in names]
        _require_columns(path, part, [*names, *partitions], wanted, declared)


def require_made_up_rows(source: str | Path) -> None:
    """Raise TaskError unless every shard has made-up rows. Only the headers are read."""
    for part in list_parts(source):
        require_marker(part.file, part.open(declaration_of(source)).names)


def locate_columns(names: Sequence[str], wanted: Sequence[str], declared: FileFormat) -> dict[str, list[int]]:
    """Return the positions of each wanted column in a header.

    A name is matched exactly if possible, and otherwise without regard to case and punctuation.
    """
    by_exact_name: dict[str, list[int]] = {}
    by_normalised_name: dict[str, list[int]] = {}
    for position, name in enumerate(names):
        by_exact_name.setdefault(name, []).append(position)
        by_normalised_name.setdefault(name_key(name), []).append(position)
    # The site may declare that a column has another name in its file.
    local_names = {name: tidy_text(declared.column(name).name or name) for name in wanted}
    claimed_names = set(local_names.values())
    positions = {}
    for name, local_name in local_names.items():
        if local_name in by_exact_name:
            positions[name] = by_exact_name[local_name]
        else:  # a column that matches another wanted name exactly is not available
            similar = by_normalised_name.get(name_key(local_name), [])
            positions[name] = [position for position in similar if names[position] not in claimed_names]
    return positions


def read_raw(
    source: str | Path,
    wanted: Sequence[str],
    skipped: list[Skipped] | None = None,
    *,
    skip_empty: bool = False,
    only_real: bool = False,
) -> Iterator[RawBlock]:
    """Yield the wanted columns of all shards, in blocks of rows.

    Args:
        skipped: receives the malformed lines that were left out.
        skip_empty: leave out the lines that have no value in any of the file's columns. Parquet files, and files of
            one column, keep all rows.
        only_real: refuse a file of made-up rows.

    Raises:
        TaskError: a file is malformed, lacks a wanted column, or has it twice.
    """
    path = Path(source)
    sizes = {}
    for part in list_parts(source):
        sizes[part] = part.file.stat().st_size if part.file.is_file() else 0
    total_bytes = sum(sizes.values())
    bytes_done = 0
    with track_reading(path, total_bytes) as advance:
        for part, size in sizes.items():
            advance_shard = partial(_report_shard_progress, advance, bytes_done, size, total_bytes)
            yield from _read_shard(
                path, part, wanted, declaration_of(source), skipped, advance_shard, skip_empty, only_real
            )
            bytes_done += size


def _report_shard_progress(advance: Advance, start: int, size: int, total: int, share: float) -> None:
    """Report a shard's progress `share` as progress of the whole table. `start`, `size` and `total` are in bytes."""
    advance((start + share * size) / max(total, 1))


def _read_shard(
    path: Path,
    part: Part,
    wanted: Sequence[str],
    declared: FileFormat,
    skipped: list[Skipped] | None,
    advance: Advance,
    skip_empty: bool,
    only_real: bool,
) -> Iterator[RawBlock]:
    """Yield the wanted columns of one part of the table at `path`. A Hive partition becomes a constant column."""
    shard = part.file
    table = part.open(declared, skip_empty=skip_empty)
    if only_real:
        require_real_rows(shard, table.names)
    partitions = {name: value for name, value in _parse_partitions(path, shard).items() if name not in table.names}
    header = [*table.names, *partitions]
    stored_positions = {}
    constants = {}
    for name, position in _require_columns(path, part, header, wanted, declared).items():
        if position < len(table.names):
            stored_positions[name] = position
        else:
            constants[name] = partitions[header[position]]

    positions = list(stored_positions.values())
    if not positions:  # only partitions are wanted, so read the first column just to count the rows
        positions = [0]
    for block in table.read(positions, advance):
        rows = len(block[0])
        if rows:
            columns = {name: block[index] for index, name in enumerate(stored_positions)}
            columns |= {name: RawColumn([value] * rows) for name, value in constants.items()}
            yield RawBlock(columns, table.separator, Origin(part, table, stored_positions))
    if skipped is not None:
        skipped.extend(table.skipped)


def _require_columns(
    path: Path, part: Part, names: list[str], wanted: Sequence[str], declared: FileFormat
) -> dict[str, int]:
    """Return each wanted column's position in the header; raises TaskError if a column is missing or repeated."""
    positions = locate_columns(names, wanted, declared)
    missing = [name for name, matches in positions.items() if not matches]
    if missing:
        advice = "" if part.file == path else ". If this file is no part of the table, move it out of the folder"
        raise TaskError(f"{part}: {describe_missing(missing, names)}{advice}")
    duplicates = [name for name, matches in positions.items() if len(matches) > 1]
    if duplicates:
        raise TaskError(f"{part}: expected the column {duplicates[0]!r} once in the header, got it twice: rename one")
    return {name: position for name, (position,) in positions.items()}
