"""Divide one table among sites for a local trial: by a column that names them, or at random."""

import csv
import io
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyarrow import parquet

from fedbucket.exchange.errors import RequestError, TaskError
from fedbucket.exchange.settings import FileFormat
from fedbucket.tables.normalising import level_key, match_name, tidy_text
from fedbucket.tables.parsing import parse_identifiers
from fedbucket.tables.persons import find_persons
from fedbucket.tables.raw import Indices, RawColumn
from fedbucket.tables.sites import Sites
from fedbucket.tables.sources import Source, detect_kind, list_shards, read_names, read_raw
from fedbucket.wording import make_id, some

MOST_SITES = 100
_DOTTED_CODE = re.compile(r"\d+\.0*[1-9]\d*")  # 1.1 and 1.10 may be two sites, unlike 1 and 1.0
_MICROSECONDS_PER_DAY = 86_400e6
_CELL_FORMAT = {"decimal", "thousands", "date_format", "missing", "columns"}  # what still holds for a rewritten file


@dataclass(frozen=True)
class Division:
    """The rows of each site, as the content of a file.

    Attributes:
        contents: by the site's name.
        suffix, declared: the format of all files.
        rows_without_site: how many rows are in none.
    """

    contents: Mapping[str, bytes] = field(repr=False)
    suffix: str
    declared: FileFormat
    rows_without_site: int


def divide_by_column(whole: Sites, column: str) -> Division:
    """Return one site for each value of a column. Case and surrounding spaces do not tell sites apart."""
    column = match_name(column, whole.names)
    if column not in whole.names:
        raise RequestError("site", f"expected one of the columns {some(whole.names, 10)}, got {column!r}")
    texts, indices = _read_column(whole.sources[0], column).distinct()
    spellings: dict[str, str] = {}
    for text in filter(level_key, texts):
        name = tidy_text(text)
        first = spellings.setdefault(level_key(text), name)
        if first != name and _DOTTED_CODE.fullmatch(name):
            problem = f"{first!r} and {name!r} in {column!r} are the same number: spell them alike, or add a letter"
            raise RequestError("site", problem)
    if not 2 <= len(spellings) <= MOST_SITES:
        remedy = "group them, or name another column" if len(spellings) > 1 else "deal the rows out at random"
        problem = f"expected 2 to {MOST_SITES} sites in {column!r}, got {len(spellings):,}: {remedy}"
        raise RequestError("site", problem, related=["sites"])
    keys = sorted(spellings, key=lambda key: (make_id(key), key))
    places = np.array([keys.index(level_key(text)) if level_key(text) else -1 for text in texts])
    return _divide(whole, [spellings[key] for key in keys], places[indices])


def deal_at_random(whole: Sites, sites: int, person: str | None, permute: Callable[[int], Indices]) -> Division:
    """Return sites of equally many rows or persons. `person` is a column, "" for none, or None to look for one."""
    persons = None if person == "" else find_persons(whole, whole.names, person and match_name(person, whole.names))
    units = np.arange(whole.detections[0].survey.rows)
    if persons is not None:
        cells = parse_identifiers(_read_column(whole.sources[0], persons.column))
        identifiers = np.array(cells.keys, object)[cells.key_indices]
        owners = np.unique(identifiers, return_inverse=True)[1]
        units = np.where(identifiers == "", len(units) + units, owners)
    distinct, units = np.unique(units, return_inverse=True)
    most = min(MOST_SITES, len(distinct))
    if not 2 <= sites <= most:
        raise RequestError("sites", f"expected 2 to {most} sites for this table, got {sites}")
    names = [f"site-{number:0{len(str(sites))}}" for number in range(1, sites + 1)]
    return _divide(whole, names, permute(len(distinct))[units] % sites)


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
    table, separator = _load(detection.source, whole.names), detection.survey.separator
    parts = ((name, table.filter(places == place)) for place, name in enumerate(names))
    contents = {name: _format_csv(part, separator) if separator else format_parquet(part) for name, part in parts}
    kept = {name: getattr(detection.declared, name) for name in _CELL_FORMAT}
    # A guess is not passed on, so that the proposal asks to confirm it.
    kept["columns"] = {name: own for name, own in kept["columns"].items() if name not in detection.ambiguous}
    declared = FileFormat(**kept, multiline=detection.declared.multiline)
    return Division(contents, ".csv" if separator else ".parquet", declared, int((places < 0).sum()))


def _load(source: Source, names: Sequence[str]) -> Any:
    """Return the columns as an Arrow table, with the types that the file declares."""
    shards = list_shards(Path(source))
    if shards == [Path(source)] and detect_kind(shards[0]) == "parquet":
        with parquet.ParquetFile(source, coerce_int96_timestamp_unit="ms") as file:
            return file.read().select([read_names(source).index(name) for name in names])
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
