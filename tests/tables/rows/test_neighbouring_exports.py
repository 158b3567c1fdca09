"""One more row changes how no other row is read, although pandas then writes whole columns differently.

The schema is drawn from all the spellings in both files, as a coordinator could choose it.
"""

import random
import warnings
from collections import Counter
from datetime import datetime, timedelta
from io import StringIO
from itertools import product
from typing import NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from fedbucket.protocol.settings import Category, Date, FileFormat, Numeric, Table
from fedbucket.protocol.settings.tables.cohort import Criterion
from fedbucket.tables.formats.reading import read_text_blocks
from fedbucket.tables.formats.sources import Source, read_raw
from fedbucket.tables.rows.encoding import Splitter, parse_values, read_contents
from fedbucket.tables.rows.parsing import read_blocks
from fedbucket.tables.schema.data_frames import format_frame

COLUMNS = {
    "codes": [1, 2, 0, -3, 250],
    "fractions": [0.5, 1.0, 0.125, 2.25, 1e-5],
    "float32": list(np.float32([0.2, 99.9, 1.0])),
    "padded codes": ["0389", "250.10", "4280"],
    "compact dates": [20240304, 20231201, 19000101],
    "identifiers": [10**10, 12345678901, 2**53 - 1],
    "huge identifiers": [2**53 + 1, 2**53 + 2, 2**60 + 1],
    "dates": [datetime(2024, 3, 4), datetime(2023, 12, 1)],
    "moments": [datetime(2024, 3, 4), datetime(2024, 3, 4, 10, 30)],
    "durations": [timedelta(days=1), timedelta(days=30)],
    "Booleans": [True, False],
    "texts": ["a", "1", "1.0", "2024-03-04"],
}
ODD_CELLS = {"gap": None, "fraction": 0.5, "integer": 7, "text": "unknown", "huge number": 10**19, "huge float": 1e30}
TIMES = {"time of day": timedelta(hours=9, minutes=5), "split second": timedelta(milliseconds=250)}
DATE_FORMATS = [None, "excel", "%Y%m%d", "%Y%m%d.0", "%Y-%m-%d", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d %H:%M:%S.%f", "%j.0"]
WRITERS = {
    "rows.csv": lambda frame, path: frame.to_csv(path, index=False),
    "german.csv": lambda frame, path: frame.to_csv(path, index=False, sep=";", decimal=","),
    "padded.csv": lambda frame, path: frame.to_csv(path, index=False, float_format="%.6f"),
    "exponents.csv": lambda frame, path: frame.to_csv(path, index=False, float_format="%.16e"),
    "reread.csv": lambda frame, path: pd.read_csv(StringIO(frame.to_csv(index=False))).to_csv(path, index=False),
    "rows.xlsx": lambda frame, path: frame.to_excel(path, index=False),
    "rows.parquet": lambda frame, path: frame.to_parquet(path),
    "rows.dta": lambda frame, path: frame.to_stata(path, write_index=False),
    "labels.dta": lambda frame, path: frame.astype({"x": "category"}).to_stata(path, write_index=False),
    "frame": lambda frame, path: path.write_bytes(format_frame(frame, "data")),
}
VERSION_1_FILES = ("rows.csv", "german.csv", "rows.parquet")
EXCEPTIONS = {  # docs/concepts/privacy.md names exactly these, beside numbered codes and queries
    "whole numbers above 2⁵³": lambda case: case.column == "huge identifiers",
    "codes that look like numbers": lambda case: (case.column, case.file) == ("padded codes", "reread.csv"),
    "numbers of 32 bits": lambda case: case.column == "float32",
    "Booleans": lambda case: case.column == "Booleans" and (case.place == "concat" or case.file == "rows.parquet"),
    "durations": lambda case: case.column == "durations",
    "decimal commas": lambda case: (case.column, case.file) == ("fractions", "german.csv"),
    "a date among numbers": lambda case: (case.place, case.file) == ("first", "rows.parquet") and case.odd in TIMES,
}
SCHEMAS = 5  # per pair of files


class Case(NamedTuple):
    file: str
    column: str
    odd: str
    place: str
    version: int


def list_odd_cells(values):
    start = values[0] if isinstance(values[0], datetime | timedelta) else datetime(2024, 3, 4)
    return ODD_CELLS | {name: start + time for name, time in TIMES.items()}


def make_neighbours(values, odd_cell, place):
    """Return a table, and the table with one more row. That row has the number -1."""
    rows = [{"row": row, "x": value, "y": "yes"} for row, value in enumerate(values * 2)]
    odd_row = {"row": -1, "x": odd_cell, "y": "yes"}
    if place == "concat":
        return pd.DataFrame(rows), pd.concat([pd.DataFrame(rows), pd.DataFrame([odd_row])], ignore_index=True)
    return pd.DataFrame(rows), pd.DataFrame([odd_row, *rows] if place == "first" else [*rows, odd_row])


def write_neighbours(folder, file, values, odd_cell, place):
    """Return the paths of both tables; None if pandas cannot write them."""
    paths = [folder / f"without-{file}", folder / f"with-{file}"]
    try:
        with warnings.catch_warnings(action="ignore"):
            for path, frame in zip(paths, make_neighbours(values, odd_cell, place), strict=True):
                WRITERS[file](frame, path)
    except ValueError, OverflowError, NotImplementedError, pa.ArrowException:
        return None
    return paths


def list_spellings(paths, version):
    if version == 1:
        columns = [block["x"] for path in paths for block in read_text_blocks(path, ["x"])]
    else:
        columns = [block.columns["x"].texts() for path in paths for block in read_raw(path, ["x"])]
    return sorted({text for cells in columns for text in cells if text})


def draw_table(rng, spellings, version):
    """Return a schema that takes x for any kind of column, and compares it with any of its spellings."""

    def some(most):
        return tuple(rng.sample(spellings, rng.randint(0, min(most, len(spellings)))))

    columns = {"row": Numeric(kind="numeric"), "y": Category(kind="category", levels=("no", "yes"))}
    settings = {}
    shared = {"missing_codes": some(1)} if version > 1 else {}
    labels = {str(code): label for code, label in enumerate(some(4), start=7)} if version > 1 else {}
    kind = rng.choice(["category", "category", "numeric", "date", "person"][: 3 + version])
    if kind == "category":
        levels = tuple(dict.fromkeys(["other", *some(10), *labels]))
        exact_codes = version > 1 and rng.random() < 0.5
        columns["x"] = Category(kind=kind, levels=levels, level_labels=labels, exact_codes=exact_codes, **shared)
        if rng.random() < 0.3:
            settings["include"] = {"x": Criterion(one_of=levels[::2])}
    elif kind == "numeric":
        columns["x"] = Numeric(kind=kind, level_labels=labels, **shared)
    elif kind == "date":
        columns["x"] = Date(kind=kind, format=rng.choice(DATE_FORMATS), **shared)
    else:
        settings["person"] = "x"
    holdout = "secret" if version > 1 else "divided"
    return Table(
        version=version,
        holdout=holdout,
        task="classification",
        target="y",
        model="additive",
        columns=columns,
        **settings,
    )


def read_other_rows(source, table):
    """Return what a study gets from all rows but the odd one: which are used, their values, hold-out and persons."""
    (block,) = read_blocks(source, table, table.read_columns)
    splitter = Splitter(table, source, b"key")
    splitter.add(block)
    is_other = splitter.parsed()["row"] >= 0
    arrays = [*splitter.parsed().values(), splitter.held_out()]
    facts = [np.nan_to_num(array[is_other], nan=-1e9).tolist() for array in arrays]
    if table.person:
        persons = splitter.persons()[is_other].tolist()
        facts.append([persons.index(person) for person in persons])
        texts = read_contents(block["x"])  # what an encoder would get from this column
        facts.append(texts[parse_values(table.columns["row"], block["row"]) >= 0].tolist())
    return facts


def count_changes(folder, files, columns=COLUMNS, **declared):
    """Return, for each case that pandas can write, how many schemas see another row change."""
    rng = random.Random(0)
    changes = Counter()
    for file, column, place in product(files, columns, ["first", "last", "concat"]):
        for odd, odd_cell in list_odd_cells(COLUMNS[column]).items():
            paths = write_neighbours(folder, file, COLUMNS[column], odd_cell, place)
            if paths is None:
                continue
            without, with_row = (Source.of(path, FileFormat(**declared)) for path in paths)
            for version in (1, 2) if file in VERSION_1_FILES else (2,):
                spellings = list_spellings(paths, version)
                tables = [draw_table(rng, spellings, version) for _ in range(SCHEMAS)]
                changed = sum(read_other_rows(without, table) != read_other_rows(with_row, table) for table in tables)
                changes[Case(file, column, odd, place, version)] = changed
    return changes


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "files", [["rows.csv", "rows.parquet"], pytest.param(list(WRITERS), marks=pytest.mark.slow)], ids=["usual", "all"]
)
def test_only_the_documented_exports_change_other_rows(tmp_path, files):
    changes = count_changes(tmp_path, files)
    assert {case.file for case in changes} == set(files)
    causes = {case: next((name for name, holds in EXCEPTIONS.items() if holds(case)), None) for case in +changes}
    assert [case for case, cause in causes.items() if cause is None] == []
    assert set(causes.values()) == EXCEPTIONS.keys() or len(files) < len(WRITERS)


@pytest.mark.lengthy
def test_the_same_search_finds_the_twins_of_an_exact_study(tmp_path):
    columns = ["codes", "compact dates", "dates"]
    changes = +count_changes(tmp_path, ["rows.csv"], columns, twin_levels=True)
    assert {(case.column, case.version) for case in changes} == set(product(columns, [1, 2]))
