"""One odd cell neither stops a file nor changes how another row is read."""

from datetime import datetime, timedelta, timezone

import pandas as pd
import pyreadstat
import pytest

from fedbucket.tables.checks.flaws import list_cell_flaws
from fedbucket.tables.detect.detection import detect
from fedbucket.tables.formats.normalising import parse_day
from fedbucket.tables.formats.sources import Source, read_raw
from fedbucket.tables.schema.data_frames import format_frame
from tests.support.data.workbooks import write_xlsx


def read(path, name):
    return [text for block in read_raw(path, [name]) for text in block.columns[name].texts()]


def read_frame(folder, cells):
    (folder / "frame").write_bytes(format_frame(pd.DataFrame({"x": pd.Series(cells, dtype=object)}), "data"))
    return read(folder / "frame", "x")


@pytest.mark.parametrize("odd", ["unknown", 9, 1.5])
def test_one_cell_among_bytes_respells_no_other(tmp_path, odd):
    assert read_frame(tmp_path, [odd, b"F", "Köln".encode()])[1:] == ["F", "Köln"]


def test_a_second_time_zone_shifts_no_day(tmp_path):
    late = datetime(2024, 3, 4, 23, 30, tzinfo=timezone(timedelta(hours=-5)))
    odd = datetime(2024, 1, 1, tzinfo=timezone(timedelta(hours=9)))
    for cells in ([late], [odd, late]):
        assert parse_day(read_frame(tmp_path, cells)[-1]) == late.toordinal()


@pytest.mark.parametrize(("code_page", "encoding", "odd"), [(65001, "utf-8", b"K\xf6ln"), (1252, "cp1252", b"K\x81ln")])
def test_a_badly_encoded_spss_label_changes_no_other(tmp_path, code_page, encoding, odd):
    path = tmp_path / "rows.sav"
    labels = {"town": {1: "Z??rich", 2: "K?ln"}}
    pyreadstat.write_sav(pd.DataFrame({"town": [1.0, 2.0]}), str(path), variable_value_labels=labels)
    content = path.read_bytes().replace((65001).to_bytes(4, "little"), code_page.to_bytes(4, "little"))
    path.write_bytes(content.replace(b"Z??rich", "Zürich".encode(encoding).ljust(7)).replace(b"K?ln", odd))
    assert read(path, "town") == ["Zürich", "K\N{REPLACEMENT CHARACTER}ln"]


@pytest.mark.parametrize(("number", "number_format"), [(-1e15, "yyyy-mm-dd"), (1e15, "[h]:mm")])
@pytest.mark.parametrize("margin", [0, 2])
def test_a_far_date_in_a_workbook_costs_only_its_row(tmp_path, number, number_format, margin):
    def format_date(book):
        book["Rows"].cell(margin + 3, margin + 2).number_format = number_format

    rows = [[None] * margin + row for row in [["age", "seen"], [50, 1], [60, number], [70, 3]]]
    path = write_xlsx(tmp_path / "rows.xlsx", format_date, Rows=[[]] * margin + rows)
    assert read(path, "age") == ["50", "#NUM!", "70"]
    (flaw,) = list_cell_flaws(detect(Source.of(path, None)), ["age"])
    assert f"such as {'ABC'[margin]}{margin + 3}, because a date or a duration in that row" in flaw
