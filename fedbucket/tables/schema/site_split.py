"""Divide one table among simulated sites for a local trial: by a column with the sites' names, or at random.

The argument `whole` is the undivided table, as a `Sites` with a single file. A text file is divided into CSV files. Any
other format has an empty `separator`, and is divided into Parquet files, which keep the columns' types.
"""

import csv
import io
import math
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
from fedbucket.scratch import Lease, explaining_disk_errors, scratch_root
from fedbucket.tables.blocks.spill import ScratchTable
from fedbucket.tables.detect.detection import MOSTLY, Detection
from fedbucket.tables.formats.arrow import ArrowColumn, ArrowText
from fedbucket.tables.formats.limits import MAX_CELL
from fedbucket.tables.formats.normalising import is_missing, level_key, match_name, parse_number, tidy_text
from fedbucket.tables.formats.parquet_text import TextMeter
from fedbucket.tables.formats.raw import Indices, RawColumn
from fedbucket.tables.formats.sources import Source, detect_kind, list_shards, read_names, read_raw
from fedbucket.tables.rows.holdout import text_code
from fedbucket.tables.rows.parsing import parse_identifiers
from fedbucket.tables.schema.labelled_columns import read_number_labels
from fedbucket.tables.schema.persons import find_persons
from fedbucket.tables.schema.site_files import CsvFile, ParquetFolder
from fedbucket.tables.schema.sites import Sites
from fedbucket.wording import join_first_few, make_id

MAX_SITES = 100
# Site names that are equal as numbers, such as 1 and 1.0, are merged. But 1.1 and 1.10 may be the codes of two sites,
# so two spellings of a number with a nonzero fraction are refused.
_NUMBER_WITH_FRACTION = re.compile(r"\d+\.0*[1-9]\d*")
_MICROSECONDS_PER_DAY = 86_400e6
_NO_SITE = -1  # the site index of a row whose site is missing
# The settings of `FileFormat` that describe how cells are written. They also apply to the sites' new files.
_CELL_FORMAT = {"decimal", "thousands", "date_format", "missing", "columns"}


@dataclass(frozen=True)
class Division:
    """The rows of each site, as the content of a file or, for a large table, on disk.

    Attributes:
        contents: each site's rows, by its name.
        suffix: the extension of all sites' files, ".csv" or ".parquet".
        declared: the `[file]` settings with which these files are read.
        rows_without_site: the number of rows that belong to no site.
    """

    contents: Mapping[str, bytes | ScratchTable] = field(repr=False)
    suffix: str
    declared: FileFormat
    rows_without_site: int


def divide_by_column(whole: Sites, column: str) -> Division:
    """Divide a table into one site for each value of a column, ignoring case and surrounding spaces."""
    column = match_name(column, whole.names)
    if column not in whole.names:
        raise RequestError("site", f"expected one of the columns {join_first_few(whole.names, 10)}, got {column!r}")
    texts = _list_site_names(whole, column)
    spellings: dict[str, str] = {}  # the first spelling of each site's name, by its normalised form
    for text in texts:
        if not level_key(text):  # the normalised form of a missing value is ""
            continue
        name = tidy_text(text)
        first_spelling = spellings.setdefault(level_key(text), name)
        if first_spelling != name and _NUMBER_WITH_FRACTION.fullmatch(level_key(text)):
            problem = (
                f"{first_spelling!r} and {name!r} in {column!r} are the same number: spell them alike, or add a letter"
            )
            raise RequestError("site", problem)
    if not 2 <= len(spellings) <= MAX_SITES:
        if len(spellings) > 1:
            remedy = "group them, or name another column"
        else:
            remedy = "divide the rows among sites at random"
        problem = f"expected 2 to {MAX_SITES} sites in {column!r}, got {len(spellings):,}: {remedy}"
        raise RequestError("site", problem, related=["sites"])
    keys = sorted(spellings, key=lambda key: (make_id(key), key))  # `make_id` drops accents: "sao-paulo"
    index_by_key = {key: index for index, key in enumerate(keys)}

    def assign_sites(cells: RawColumn) -> Indices:
        texts, indices = cells.distinct()
        site_by_text = np.array([index_by_key.get(level_key(text), _NO_SITE) for text in texts])
        return site_by_text[indices]

    names = [spellings[key] for key in keys]
    if whole.is_large:
        return _divide_on_disk(whole, names, column, assign_sites)
    return _divide_in_memory(whole, names, assign_sites(_read_column(whole.sources[0], column)))


def _list_site_names(whole: Sites, column: str) -> list[str]:
    if not whole.is_large:
        texts, _ = _read_column(whole.sources[0], column).distinct()
        return texts
    if whole.is_sampled(column):  # the column has too many distinct values to count them all
        problem = f"expected 2 to {MAX_SITES} sites in {column!r}, got thousands: group them, or name another column"
        raise RequestError("site", problem, related=["sites"])
    counts_by_name = whole.values(column)[0]  # `whole` has a single file
    return list(counts_by_name)


def deal_at_random(whole: Sites, sites: int, person: str | None, permute: Callable[[int], Indices]) -> Division:
    """Divide a table at random into sites with about equally many rows or persons.

    Args:
        sites: the number of sites.
        person: the column that identifies persons, whose rows go to the same site. With "" there is no such column,
            and None searches for one.
        permute: returns a random permutation of range(n).
    """
    if person:
        person = match_name(person, whole.names)
    persons = None
    if person != "":
        persons = find_persons(whole, whole.names, person)
    if whole.is_large:
        # Without persons, a large table has enough rows for any allowed number of sites.
        names = _make_site_names(sites, units=persons.count if persons else MAX_SITES)
        column = persons.column if persons else whole.names[0]  # without persons, only the column's length is used
        deal = partial(_deal_block, sites=sites, permute=permute, has_persons=persons is not None)
        return _divide_on_disk(whole, names, column, deal)

    # A unit is a person, or a single row without an identifier. Such rows are numbered above all persons.
    row_count = whole.detections[0].survey.rows
    row_numbers = np.arange(row_count)
    units = row_numbers
    if persons is not None:
        cells = parse_identifiers(_read_column(whole.sources[0], persons.column))
        identifiers = np.array(cells.keys, object)[cells.key_indices]
        _, person_indices = np.unique(identifiers, return_inverse=True)
        units = np.where(identifiers == "", row_count + row_numbers, person_indices)
    distinct_units, unit_of_row = np.unique(units, return_inverse=True)
    names = _make_site_names(sites, len(distinct_units))
    site_of_unit = permute(len(distinct_units)) % sites
    return _divide_in_memory(whole, names, site_of_unit[unit_of_row])


def _deal_block(cells: RawColumn, *, sites: int, permute: Callable[[int], Indices], has_persons: bool) -> Indices:
    """Return the site index of each row in a block.

    A person's site is a hash of the identifier, so it is the same in every block. The sites' sizes are therefore only
    roughly equal.
    """
    site_order = permute(sites)  # if the rows do not divide evenly, this varies which sites get an extra row
    shuffled_positions = permute(len(cells))
    site_of_row = site_order[shuffled_positions % sites]  # deal the shuffled rows to the sites in turn
    if not has_persons:
        return site_of_row
    persons = parse_identifiers(cells)
    # The prefix makes this hash independent of the unkeyed hold-out split, which hashes the bare identifier.
    hashes = (int(text_code(f"site of {key}")) for key in persons.keys)
    site_of_person = np.array([person_hash % sites for person_hash in hashes])
    return np.where(persons.missing, site_of_row, site_of_person[persons.key_indices])


def _make_site_names(sites: int, units: int) -> list[str]:
    """Return the names site-1, site-2, …; raises RequestError unless `units` rows or persons allow so many sites."""
    max_sites = min(MAX_SITES, units)
    if not 2 <= sites <= max_sites:
        raise RequestError("sites", f"expected 2 to {max_sites} sites for this table, got {sites}")
    digits = len(str(sites))
    return [f"site-{number:0{digits}}" for number in range(1, sites + 1)]


def format_parquet(table: Any) -> bytes:
    """Return an Arrow table as the content of a Parquet file."""
    content = io.BytesIO()
    parquet.write_table(table, content)
    return content.getvalue()


def _read_column(source: Source, name: str) -> RawColumn:
    texts: list[str] = []
    for block in read_raw(source, [name], skip_empty=True):
        texts += block.columns[name].texts()
    return RawColumn(texts)


def _divide_in_memory(whole: Sites, names: Sequence[str], site_of_row: Indices) -> Division:
    """Divide a table in memory. `site_of_row` has each row's index in `names`, or `_NO_SITE`."""
    detection = whole.detections[0]
    table = _load(detection.source, whole.names)
    separator = detection.survey.separator
    contents = {}
    for site, name in enumerate(names):
        rows = table.filter(site_of_row == site)
        contents[name] = _format_csv(rows, separator) if separator else format_parquet(rows)
    return _build_division(detection, contents, rows_without_site=int((site_of_row == _NO_SITE).sum()))


def _divide_on_disk(
    whole: Sites, names: Sequence[str], column: str, assign_sites: Callable[[RawColumn], Indices]
) -> Division:
    """Divide a large table block by block. `assign_sites` returns each row's site, given its cells of `column`."""
    detection = whole.detections[0]
    root = scratch_root()
    lease = Lease(root, uuid4().hex)  # a temporary folder that exists for as long as the lease is referenced
    separator = detection.survey.separator
    paths = [lease.path / f"site-{site}" for site in range(len(names))]
    rows_per_site = np.zeros(len(names), np.int64)
    with explaining_disk_errors(root), ExitStack() as stack:
        files = [_open_site_file(path, separator) for path in paths]
        for file in files:
            stack.callback(file.close)
        for block in read_raw(detection.source, whole.names, skip_empty=True):
            rows = pa.table({name: _to_array(block.columns[name], is_text=bool(separator)) for name in whole.names})
            site_of_row = assign_sites(block.columns[column])
            assigned_sites = site_of_row[site_of_row != _NO_SITE]
            for site in np.unique(assigned_sites).tolist():
                files[site].append(rows.filter(site_of_row == site))
            rows_per_site += np.bincount(assigned_sites, minlength=len(names))
    if not rows_per_site.all():
        raise RequestError("sites", f"this table has too few persons for {len(names)} sites: choose fewer")
    contents = {name: ScratchTable(path, lease) for name, path in zip(names, paths, strict=True)}
    return _build_division(detection, contents, rows_without_site=detection.survey.rows - int(rows_per_site.sum()))


def _open_site_file(path: Path, separator: str) -> CsvFile | ParquetFolder:
    if separator:
        return CsvFile(path, separator)
    return ParquetFolder(path)


def _to_array(cells: RawColumn, is_text: bool) -> Any:
    """Return cells as an Arrow array: of strings for a CSV file (`is_text`), or with their type for Parquet."""
    if is_text:
        if isinstance(cells, ArrowText):
            return cells.array
        return pa.array(cells.texts(), pa.string())
    # `cells.array` holds categories and durations as plain text, so those two types must be built again.
    if isinstance(cells, ArrowColumn) and not cells.is_category and cells.durations() is None:
        return cells.array
    return _build_typed_array([cells])


def _build_division(
    detection: Detection, contents: Mapping[str, bytes | ScratchTable], rows_without_site: int
) -> Division:
    settings = {name: getattr(detection.declared, name) for name in _CELL_FORMAT}
    # Leave the guessed formats of ambiguous columns undeclared, so that the proposal asks the user to confirm them.
    settings["columns"] = {
        name: column for name, column in settings["columns"].items() if name not in detection.ambiguous
    }
    declared = FileFormat(**settings, multiline=detection.declared.multiline)
    suffix = ".csv" if detection.survey.separator else ".parquet"
    return Division(contents, suffix, declared, rows_without_site)


def _load(source: Source, names: Sequence[str]) -> Any:
    """Return the columns as an Arrow table, with the types that the file declares."""
    shards = list_shards(Path(source))
    is_single_file = shards == [Path(source)]
    if is_single_file and detect_kind(shards[0]) == "parquet":
        positions = {name: position for position, name in enumerate(read_names(source))}
        with parquet.ParquetFile(source, coerce_int96_timestamp_unit="ms") as file:
            TextMeter(shards[0], file.metadata, set(file.schema.names)).require_up_to(file.metadata.num_rows)
            return file.read().select([positions[name] for name in names])
    blocks = [block.columns for block in read_raw(source, names, skip_empty=True)]
    if not blocks:
        raise TaskError(f"{source}: expected rows, got only a header")
    columns = {}
    for name in names:
        columns[name] = _build_typed_array([block[name] for block in blocks])
    return pa.table(columns)


def _build_typed_array(parts: Sequence[RawColumn]) -> Any:
    """Return the parts of a column as one Arrow array: of durations, of ordered levels, or else of strings."""
    durations = [part.durations() for part in parts]
    if any(days is not None for days in durations):
        filled = []
        for part, days in zip(parts, durations, strict=True):
            if days is None:
                filled.append(np.full(len(part), np.nan))
            else:
                filled.append(days)
        microseconds = np.round(np.concatenate(filled) * _MICROSECONDS_PER_DAY)
        with_nulls = pa.array(microseconds, from_pandas=True)  # NaN becomes null
        return with_nulls.cast(pa.int64(), safe=False).cast(pa.duration("us"))
    texts: list[str] = []
    for part in parts:
        distinct, indices = part.distinct()
        # `distinct` normalises numbers, but it also replaces texts longer than `MAX_CELL` by "". Keep such texts as
        # written, because a text encoder needs them.
        for index, written in zip(indices.tolist(), part.texts(), strict=True):
            texts.append(written if len(written) > MAX_CELL else distinct[index])
    label_codes = _collect_label_codes(parts)
    amounts = _find_amounts(label_codes, texts)
    if amounts:
        return pa.array([amounts.get(text, text) for text in texts], pa.string())
    if not (parts[0].is_category or _is_mostly_labelled(texts, parts[0].labels) or _is_scale(texts, parts[0])):
        numbers = read_number_labels(label_codes)
        return pa.array([numbers.get(text) or text for text in texts], pa.string())
    levels = list(dict.fromkeys([*parts[0].level_order, *sorted(set(texts))]))
    index_by_level = {level: index for index, level in enumerate(levels)}
    return pa.DictionaryArray.from_arrays([index_by_level[text] for text in texts], levels, ordered=True)


def _collect_label_codes(parts: Sequence[RawColumn]) -> dict[str, str]:
    """Return the code of each value label that occurs."""
    label_codes: dict[str, str] = {}
    for part in parts:
        codes = part.list_label_codes()
        if codes:
            label_codes |= {label: code for label, code in zip(part.distinct()[0], codes, strict=True) if code}
    return label_codes


def _find_amounts(label_codes: Mapping[str, str], texts: Sequence[str]) -> dict[str, str]:
    """Return the `read_number_labels` of a column of numbers. A site's file keeps no codes."""
    readings = read_number_labels(label_codes)
    has_points = any(math.isnan(parse_number(label)) for label in label_codes.keys() - readings)
    if has_points or label_codes.keys() >= set(texts) - {""}:  # a scale, or a category
        return {}
    return readings


def _is_mostly_labelled(texts: Sequence[str], labels: Sequence[str]) -> bool:
    """Return whether most of a column's distinct values have a value label, which makes it a category.

    Value labels are the names that SPSS and Stata files attach to numeric codes. A truly numeric column can have them
    too, but only for a few codes, such as 999 = "unknown".
    """
    if not labels:
        return False
    values = set(texts) - {""}
    unlabelled = values - set(labels)
    return not unlabelled or len(unlabelled) < len(values) / 2


def _is_scale(texts: Sequence[str], column: RawColumn) -> bool:
    """Return whether a column has ordered codes, and too many labelled cells to be read as numbers."""
    has_unlabelled_points = len(column.level_order) > len(column.labels)
    if not has_unlabelled_points:
        return False
    labels = {label for label in column.labels if not is_missing(label)}
    labelled_cells = sum(text in labels for text in texts)
    return labelled_cells > (1 - MOSTLY) * sum(text != "" for text in texts)


def _format_csv(table: Any, separator: str) -> bytes:
    content = io.StringIO()
    writer = csv.writer(content, delimiter=separator)
    writer.writerow(table.column_names)
    columns = [column.to_pylist() for column in table.columns]
    writer.writerows(zip(*columns, strict=True))
    return content.getvalue().encode()
