"""Divide one table among sites for a local trial: by a column that names them, or at random."""

import csv
import io
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import numpy as np
import pyarrow as pa
from pyarrow import parquet

from fedbucket.protocol.errors import RequestError, TaskError
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.blocks.scratch import Lease, explaining_disk_errors, scratch_root
from fedbucket.tables.blocks.spill import ScratchTable
from fedbucket.tables.detect.detection import Detection
from fedbucket.tables.formats.arrow import ArrowColumn, ArrowText
from fedbucket.tables.formats.normalising import level_key, match_name, tidy_text
from fedbucket.tables.formats.raw import Indices, RawColumn
from fedbucket.tables.formats.sources import Source, detect_kind, list_shards, read_names, read_raw
from fedbucket.tables.rows.holdout import text_code
from fedbucket.tables.rows.parsing import parse_identifiers
from fedbucket.tables.schema.persons import find_persons
from fedbucket.tables.schema.site_files import CsvFile, ParquetFolder
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import make_id, some

MOST_SITES = 100
_DOTTED_CODE = re.compile(r"\d+\.0*[1-9]\d*")  # 1.1 and 1.10 may be two sites, unlike 1 and 1.0
_MICROSECONDS_PER_DAY = 86_400e6
_CELL_FORMAT = {"decimal", "thousands", "date_format", "missing", "columns"}  # what still holds for a rewritten file


@dataclass(frozen=True)
class Division:
    """The rows of each site, as the content of a file or, for a large table, on disk.

    Attributes:
        contents: by the site's name.
        suffix, declared: the format of all files.
        rows_without_site: how many rows are in none.
    """

    contents: Mapping[str, bytes | ScratchTable] = field(repr=False)
    suffix: str
    declared: FileFormat
    rows_without_site: int


def divide_by_column(whole: Sites, column: str) -> Division:
    """Return one site for each value of a column. Case and surrounding spaces do not tell sites apart."""
    column = match_name(column, whole.names)
    if column not in whole.names:
        raise RequestError("site", f"expected one of the columns {some(whole.names, 10)}, got {column!r}")
    texts = _list_site_names(whole, column)
    spellings: dict[str, str] = {}
    for text in filter(level_key, texts):
        name = tidy_text(text)
        first = spellings.setdefault(level_key(text), name)
        if first != name and _DOTTED_CODE.fullmatch(name):
            problem = f"{first!r} and {name!r} in {column!r} are the same number: spell them alike, or add a letter"
            raise RequestError("site", problem)
    if not 2 <= len(spellings) <= MOST_SITES:
        if len(spellings) > 1:
            remedy = "group them, or name another column"
        else:
            remedy = "deal the rows out at random"
        problem = f"expected 2 to {MOST_SITES} sites in {column!r}, got {len(spellings):,}: {remedy}"
        raise RequestError("site", problem, related=["sites"])
    keys = sorted(spellings, key=lambda key: (make_id(key), key))
    places = {key: place for place, key in enumerate(keys)}

    def place_rows(cells: RawColumn) -> Indices:
        texts, indices = cells.distinct()
        return np.array([places.get(level_key(text), -1) for text in texts])[indices]

    names = [spellings[key] for key in keys]
    if whole.is_large:
        return _divide_on_disk(whole, names, column, place_rows)
    return _divide(whole, names, place_rows(_read_column(whole.sources[0], column)))


def _list_site_names(whole: Sites, column: str) -> list[str]:
    if not whole.is_large:
        return _read_column(whole.sources[0], column).distinct()[0]
    if whole.is_sampled(column):
        problem = f"expected 2 to {MOST_SITES} sites in {column!r}, got thousands: group them, or name another column"
        raise RequestError("site", problem, related=["sites"])
    return list(whole.values(column)[0])


def deal_at_random(whole: Sites, sites: int, person: str | None, permute: Callable[[int], Indices]) -> Division:
    """Return sites of equally many rows or persons. `person` is a column, "" for none, or None to look for one."""
    if person == "":
        persons = None
    else:
        persons = find_persons(whole, whole.names, person and match_name(person, whole.names))
    if whole.is_large:
        names = _number_sites(sites, persons.count if persons else MOST_SITES)
        column = persons.column if persons else whole.names[0]
        return _divide_on_disk(whole, names, column, partial(_deal_block, sites, persons is not None, permute))
    units = np.arange(whole.detections[0].survey.rows)
    if persons is not None:
        cells = parse_identifiers(_read_column(whole.sources[0], persons.column))
        identifiers = np.array(cells.keys, object)[cells.key_indices]
        owners = np.unique(identifiers, return_inverse=True)[1]
        units = np.where(identifiers == "", len(units) + units, owners)
    distinct, units = np.unique(units, return_inverse=True)
    return _divide(whole, _number_sites(sites, len(distinct)), permute(len(distinct))[units] % sites)


def _deal_block(sites: int, has_persons: bool, permute: Callable[[int], Indices], cells: RawColumn) -> Indices:
    """Return each row's site. A person's follows from the identifier, so that sites are only about equally large."""
    places = permute(sites)[permute(len(cells)) % sites]
    if not has_persons:
        return places
    persons = parse_identifiers(cells)
    own = np.array([int(text_code(f"site of {key}")) % sites for key in persons.keys])
    return np.where(persons.missing, places, own[persons.key_indices])


def _number_sites(sites: int, units: int) -> list[str]:
    most = min(MOST_SITES, units)
    if not 2 <= sites <= most:
        raise RequestError("sites", f"expected 2 to {most} sites for this table, got {sites}")
    return [f"site-{number:0{len(str(sites))}}" for number in range(1, sites + 1)]


def format_parquet(table: Any) -> bytes:
    """Return an Arrow table as the content of a Parquet file."""
    content = io.BytesIO()
    parquet.write_table(table, content)
    return content.getvalue()


def _read_column(source: Source, name: str) -> RawColumn:
    return RawColumn([text for block in read_raw(source, [name]) for text in block.columns[name].texts()])


def _divide(whole: Sites, names: Sequence[str], places: Indices) -> Division:
    """Return the rows by their site's place in `names`, which is -1 for none."""
    detection = whole.detections[0]
    table = _load(detection.source, whole.names)
    separator = detection.survey.separator
    parts = ((name, table.filter(places == place)) for place, name in enumerate(names))
    contents = {name: _format_csv(part, separator) if separator else format_parquet(part) for name, part in parts}
    return _describe_division(detection, contents, int((places < 0).sum()))


def _divide_on_disk(
    whole: Sites, names: Sequence[str], column: str, place_rows: Callable[[RawColumn], Indices]
) -> Division:
    """Do the same block by block. `place_rows` returns the places for some cells of `column`."""
    detection = whole.detections[0]
    root = scratch_root()
    lease = Lease(root, uuid4().hex)
    separator = detection.survey.separator
    paths = [lease.path / f"site-{place}" for place in range(len(names))]
    sizes = np.zeros(len(names), np.int64)
    with explaining_disk_errors(root), ExitStack() as stack:
        files = [CsvFile(path, separator) if separator else ParquetFolder(path) for path in paths]
        for file in files:
            stack.callback(file.close)
        for block in read_raw(detection.source, whole.names):
            rows = pa.table({name: _to_array(block.columns[name], bool(separator)) for name in whole.names})
            places = place_rows(block.columns[column])
            for place in np.unique(places[places >= 0]).tolist():
                files[place].append(rows.filter(places == place))
            sizes += np.bincount(places[places >= 0], minlength=len(names))
    if not sizes.all():
        raise RequestError("sites", f"this table has too few persons for {len(names)} sites: choose fewer")
    contents = {name: ScratchTable(path, lease) for name, path in zip(names, paths, strict=True)}
    return _describe_division(detection, contents, detection.survey.rows - int(sizes.sum()))


def _to_array(cells: RawColumn, is_text: bool) -> Any:
    if is_text:
        if isinstance(cells, ArrowText):
            return cells.array
        return pa.array(cells.texts(), pa.string())
    if isinstance(cells, ArrowColumn) and not cells.is_category and cells.durations() is None:
        return cells.array
    return _join_cells([cells])


def _describe_division(
    detection: Detection, contents: Mapping[str, bytes | ScratchTable], rows_without_site: int
) -> Division:
    kept = {name: getattr(detection.declared, name) for name in _CELL_FORMAT}
    # A guess is not passed on, so that the proposal asks to confirm it.
    kept["columns"] = {name: own for name, own in kept["columns"].items() if name not in detection.ambiguous}
    declared = FileFormat(**kept, multiline=detection.declared.multiline)
    return Division(contents, ".csv" if detection.survey.separator else ".parquet", declared, rows_without_site)


def _load(source: Source, names: Sequence[str]) -> Any:
    """Return the columns as an Arrow table, with the types that the file declares."""
    shards = list_shards(Path(source))
    if shards == [Path(source)] and detect_kind(shards[0]) == "parquet":
        places = {name: place for place, name in enumerate(read_names(source))}
        with parquet.ParquetFile(source, coerce_int96_timestamp_unit="ms") as file:
            return file.read().select([places[name] for name in names])
    blocks = [block.columns for block in read_raw(source, names)]
    if not blocks:
        raise TaskError(f"{source}: expected rows, got only a header")
    return pa.table({name: _join_cells([block[name] for block in blocks]) for name in names})


def _join_cells(parts: Sequence[RawColumn]) -> Any:
    durations = [part.durations() for part in parts]
    if any(days is not None for days in durations):
        filled = [
            np.full(len(part), np.nan) if days is None else days for part, days in zip(parts, durations, strict=True)
        ]
        ticks = np.round(np.concatenate(filled) * _MICROSECONDS_PER_DAY)
        return pa.array(ticks, from_pandas=True).cast(pa.int64(), safe=False).cast(pa.duration("us"))
    texts: list[str] = []
    for part in parts:
        distinct, indices = part.distinct()
        texts += [distinct[index] for index in indices.tolist()]
    if not (parts[0].is_category or parts[0].level_order):
        return pa.array(texts, pa.string())
    levels = {text: place for place, text in enumerate(dict.fromkeys([*parts[0].level_order, *sorted(set(texts))]))}
    return pa.DictionaryArray.from_arrays([levels[text] for text in texts], list(levels), ordered=True)


def _format_csv(table: Any, separator: str) -> bytes:
    content = io.StringIO()
    writer = csv.writer(content, delimiter=separator)
    writer.writerow(table.column_names)
    writer.writerows(zip(*(column.to_pylist() for column in table.columns), strict=True))
    return content.getvalue().encode()
