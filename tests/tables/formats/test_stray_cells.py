"""A cell far outside a sheet's table is named before the empty area is allocated."""

import zipfile
from pathlib import Path

import pytest

from fedbucket.protocol.errors import LimitExceeded, TaskError
from fedbucket.tables.formats import sheet_extent
from fedbucket.tables.formats.sources import read_names
from fedbucket.tables.formats.workbooks import read_sheet
from fedbucket.tables.schema.width import check_shared_column_count

TABLE = "<row><c><v>1</v></c><c><v>2</v></c></row>" * 3
OFFICE = "http://schemas.openxmlformats.org/officeDocument/2006/relationships"


def write_excel(path, **sheets):
    entries = "".join(f'<sheet name="{name}" r:id="{name}"/>' for name in sheets)
    links = "".join(
        f'<Relationship Id="{name}" Type="{OFFICE}/worksheet" Target="/xl/worksheets/{name}.xml"/>' for name in sheets
    )
    root = f'<Relationship Id="root" Type="{OFFICE}/officeDocument" Target="xl/workbook.xml"/>'
    with zipfile.ZipFile(path, "w") as book:
        book.writestr("[Content_Types].xml", "<Types/>")
        book.writestr("_rels/.rels", f"<Relationships>{root}</Relationships>")
        book.writestr("xl/workbook.xml", f'<workbook xmlns:r="{OFFICE}"><sheets>{entries}</sheets></workbook>')
        book.writestr("xl/_rels/workbook.xml.rels", f"<Relationships>{links}</Relationships>")
        for name, rows in sheets.items():
            book.writestr(f"xl/worksheets/{name}.xml", f"<worksheet><sheetData>{rows}</sheetData></worksheet>")
    return path


@pytest.mark.parametrize("cell", ["F1048576", "XFD400"])
def test_stray_cell_is_named_and_spares_other_sheets(tmp_path, cell):
    path = write_excel(tmp_path / "a.xlsx", clean=TABLE, stray=f'{TABLE}<row><c r="{cell}"><v>1</v></c></row>')
    with pytest.raises(LimitExceeded, match=f"{cell} of the sheet 'stray'"):
        read_sheet(path, "stray")
    assert read_sheet(path, None) == [[1, 2]] * 3


def test_stray_cell_is_found_if_every_cell_names_its_position(tmp_path):
    rows = "".join(f'<row><c r="{cell}"><v>1</v></c></row>' for cell in ("A1", "F1048576"))
    with pytest.raises(LimitExceeded, match="F1048576"):
        read_sheet(write_excel(tmp_path / "a.xlsx", first=rows), None)


def test_stray_cell_beside_a_short_table_adds_no_column(tmp_path):
    path = write_excel(tmp_path / "a.xlsx", first=f'{TABLE}<row><c r="XFD4"><v>1</v></c></row>')
    assert len(read_names(path)) == 2


def test_stray_cell_in_a_sheets_export_is_named_by_its_column(tmp_path):
    padding = "," * 16_382
    (tmp_path / "a.csv").write_text(f"a,b{padding}\n1,2{padding}1\n")
    with pytest.raises(TaskError, match="stray cell in the last column, XFD"):
        check_shared_column_count([tmp_path / "a.csv"])


def test_cell_that_is_only_formatted_is_no_stray(tmp_path):
    path = write_excel(tmp_path / "a.xlsx", first=f'{TABLE}<row><c r="F1048576" s="0"/></row>')
    assert read_sheet(path, None) == [[1, 2]] * 3


def test_stray_cell_after_repeated_rows_is_named(tmp_path):
    value = '<table:table-cell office:value-type="float" office:value="1"/>'
    gap = '<table:table-cell table:number-columns-repeated="5"/>'
    rows = (
        f"<table:table-row>{value}</table:table-row>"
        f'<table:table-row table:number-rows-repeated="999998">{gap}</table:table-row>'
        f"<table:table-row>{gap}{value}</table:table-row>"
    )
    with zipfile.ZipFile(tmp_path / "a.ods", "w") as book:
        book.writestr("content.xml", f'<table:table table:name="first">{rows}</table:table>')
    with pytest.raises(LimitExceeded, match="F1000000"):
        read_sheet(tmp_path / "a.ods", None)


def test_stray_cell_of_an_xls_file_is_named(monkeypatch):
    monkeypatch.setattr(sheet_extent, "MAX_BLANK_CELLS", 5)
    path = Path(__file__).with_name("stray_cell.xls")  # written by xlwt: TABLE on two sheets, and one more cell
    with pytest.raises(LimitExceeded, match="Z100 of the sheet 'stray'"):
        read_sheet(path, "stray")
    assert read_sheet(path, "clean") == [[1, 2]] * 3
