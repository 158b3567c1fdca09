"""An odd cell makes no file unreadable, changes no other cell, and adds no column."""

from datetime import datetime

import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
import pyreadstat
import pytest
from pyarrow import parquet

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.repeats import find_repeats
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.formats.sources import Source, read_names, read_raw
from tests.support.data.tables import NUMERIC, table_of
from tests.support.data.workbooks import write_workbook
from tests.support.studies.parties import Parties

TABLE = table_of({"age": NUMERIC}, skip_empty_lines=True)
ROWS = {"age": [30.0, 40.0, None, None], "y": [0.0, 1.0, None, None]}  # the last row is an empty line
BAD_BYTES = b"X\x81\xffX"
WRITERS = {".sav": pyreadstat.write_sav, ".dta": pyreadstat.write_dta, ".xpt": pyreadstat.write_xport}


def read(source, name):
    return [cell for block in read_raw(source, [name], skip_empty=True) for cell in block.columns[name].texts()]


def require_readable(path):
    assert read(path, "age") == ["30", "40", ""]
    verdict = judge_table(path, TABLE)
    assert (verdict.problems, verdict.checked.rows) == ([], 3)
    assert find_repeats(path, None, TABLE.columns) == []


def spoil(path):
    assert path.read_bytes().count(b"XXXX") == 1
    path.write_bytes(path.read_bytes().replace(b"XXXX", BAD_BYTES))


@pytest.mark.parametrize("odd", [1e15, -1e15, 1e70])
@pytest.mark.parametrize(
    ("suffix", "form", "stored"),
    [
        (".sav", "DATE11", 1.37e10),
        (".sav", "DATETIME20", 1.37e10 + 0.75),
        (".sav", "TIME8", 4000.5),
        (".dta", "%td", 20000.0),
        (".dta", "%tc", 1.6e12 + 750),
        (".xpt", "DATE9", 20000.0),
        (".xpt", "DATETIME", 1.6e9),
    ],
)
def test_a_date_outside_the_calendar_is_only_one_cell(tmp_path, suffix, form, stored, odd):
    path = tmp_path / f"rows{suffix}"

    def write(third):
        frame = pd.DataFrame({**ROWS, "key": [stored, stored / 2, third, None]})  # `check` reads such a name
        WRITERS[suffix](frame.iloc[[3, 0, 1, 2]], str(path), variable_format={"key": form})

    write(stored)
    expected = read(path, "key")[:2]
    write(odd)
    require_readable(path)
    assert read(path, "key") == [*expected, "invalid date"]


def test_a_column_may_have_only_invalid_dates(tmp_path):
    frame = pd.DataFrame({**ROWS, "seen": [np.inf, 1e15, 1e15, None]})
    pyreadstat.write_sav(frame, str(tmp_path / "rows.sav"), variable_format={"seen": "DATE11"})
    assert read(tmp_path / "rows.sav", "seen") == ["invalid date"] * 3


@pytest.mark.parametrize("kind", ["object", "category"])
@pytest.mark.parametrize("version", [114, 117, 118])
def test_a_badly_encoded_text_in_stata_is_only_one_cell(tmp_path, version, kind):
    path = tmp_path / "rows.dta"
    names = pd.Series(["café", "Müller", "XXXX", "" if kind == "object" else None], dtype=kind)
    pd.DataFrame({**ROWS, "name": names}).to_stata(path, write_index=False, version=version)
    spoil(path)
    require_readable(path)
    *good, bad = read(path, "name")
    assert good == ["café", "Müller"]
    assert "�" in bad


def test_a_badly_encoded_text_in_spss_is_only_one_cell(tmp_path):
    path = tmp_path / "rows.sav"
    pyreadstat.write_sav(pd.DataFrame({**ROWS, "größe": ["café", "Пётр", "XXXX", ""]}), str(path))
    spoil(path)
    require_readable(path)
    assert read(path, "größe") == ["café", "Пётр", "X��X"]


def test_a_badly_encoded_label_in_spss_spoils_only_itself(tmp_path):
    path = tmp_path / "rows.sav"
    pyreadstat.write_sav(pd.DataFrame(ROWS), str(path), variable_value_labels={"y": {0: "é", 1: "XXXX"}})
    spoil(path)
    assert read(path, "y") == read(Source.of(path, FileFormat(encoding="utf-8")), "y") == ["é", "X��X"]


@pytest.mark.parametrize("suffix", WRITERS)
def test_a_damaged_file_is_still_refused(tmp_path, suffix):
    (tmp_path / f"rows{suffix}").write_bytes(b"no table" * 50)
    with pytest.raises(TaskError, match="intact"):
        read(tmp_path / f"rows{suffix}", "age")


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("kind", [pa.binary(), pa.string()])
def test_a_badly_encoded_text_in_parquet_is_only_one_cell(tmp_path, version, kind):
    names = pa.array([b"a", BAD_BYTES]).view(kind)
    parquet.write_table(pa.table({"age": [30, 40], "y": [0, 1], "name": names}), tmp_path / "rows.parquet")
    assert judge_table(tmp_path / "rows.parquet", table_of({"age": NUMERIC}, version=version)).checked.rows == 2


def test_a_remark_beside_a_sheets_table_adds_no_column(tmp_path):
    path = tmp_path / "rows.ods"
    write_workbook(path, {"rows": [["", "age", "y"], ["a", 30.0, 0.0], ["b", 40.0, 1.0, "checked"]]})
    assert read_names(path) == ["column 1", "age", "y"]
    assert judge_table(path, table_of({"column 4": NUMERIC})).checked.missing_columns == ("column 4",)


def write_last_column(path, heading="", rows=120):
    cells = [[float(20 + row % 50), float(row % 3 % 2), float(row % 17)] for row in range(rows)]
    write_workbook(path, {"rows": [["Export"], ["age", "y", heading], *cells]})
    return Source.of(path, FileFormat(title_lines=1))


@pytest.mark.parametrize("judge", [assess, judge_table])
def test_a_last_column_without_a_heading_is_only_noted(tmp_path, judge):
    source = write_last_column(tmp_path / "rows.ods")
    fitness = judge(source, TABLE)
    assert "'column 3' are not read" in fitness.notes[-1]
    assert (fitness.problems, fitness.notices) == ([], [])
    assert judge(write_last_column(tmp_path / "rows.ods", "dose"), TABLE).notes == fitness.notes[:-1]


def test_a_study_of_an_unnamed_column_advises_a_heading(tmp_path):
    table = table_of({"column 3": NUMERIC})
    source = write_last_column(tmp_path / "rows.ods")
    (problem,) = judge_table(source, table).problems
    assert "give it the heading 'column 3'" in problem
    with pytest.raises(TaskError, match="give it the heading 'column 3'"):
        read(source, "column 3")
    assert judge_table(write_last_column(tmp_path / "rows.ods", "column 3"), table).problems == []


@pytest.mark.lengthy
@pytest.mark.parametrize("options", ["b.ods", "b.ods --model glm", "--sites 2"])
def test_new_names_a_last_column_without_a_heading(tmp_path, options):
    parties = Parties(tmp_path)
    write_last_column(tmp_path / "parent/a.ods")
    write_last_column(tmp_path / "parent/b.ods", rows=130)
    output = parties.run("parent", f"new s --from a.ods {options} --target y --no-privacy")
    assert "'column 3': it has values but no heading" in output


@pytest.mark.parametrize(("form", "age"), [("yyyy-mm-dd", "40"), ("[h]:mm:ss", "#NUM!")])
def test_a_huge_number_in_a_sheet_spoils_at_most_its_row(tmp_path, form, age):
    book = openpyxl.Workbook()
    for row in [["age", "seen"], [30, datetime(2024, 3, 4)], [40, 1e12]]:
        book.active.append(row)
    book.active["B3"].number_format = form
    book.save(tmp_path / "rows.xlsx")
    assert read(tmp_path / "rows.xlsx", "age") == ["30", age]
