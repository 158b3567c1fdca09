"""A workbook's sheets are chosen by visibility, name and header, and never by their size."""

import pytest

from fedbucket.protocol.errors import SettingsError, TaskError, UnclearSheet
from fedbucket.tables.blocks.size import count_rows
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.detect.detection import detect
from fedbucket.tables.formats.sources import with_reading
from tests.support.data.orders import HEADER, TABLE, declare, draw_orders, list_refs, read_column
from tests.support.data.workbooks import write_xlsx

MAY = draw_orders(20, seed=1)
JUNE = draw_orders(30, seed=2)


def hide_old(book):
    book["Old"].sheet_state = "hidden"


@pytest.fixture
def with_hidden(tmp_path):
    return write_xlsx(tmp_path / "a.xlsx", hide_old, Old=[HEADER, *JUNE], New=[HEADER, *MAY])


def test_a_hidden_sheet_is_read_only_if_declared(with_hidden):
    assert read_column(with_hidden) == list_refs(MAY)
    assert read_column(detect(declare(with_hidden), TABLE).source) == list_refs(MAY)
    assert read_column(detect(declare(with_hidden, sheet="Old"), TABLE).source) == list_refs(JUNE)


def test_a_started_study_keeps_its_hidden_first_sheet(with_hidden):
    assert read_column(with_reading(with_hidden, 2)) == list_refs(JUNE)


def test_hidden_sheets_are_named_if_no_visible_one_has_the_columns(tmp_path):
    path = write_xlsx(tmp_path / "a.xlsx", hide_old, Cover=[["Report"]], Old=[HEADER, *MAY])
    with pytest.raises(UnclearSheet, match=r"hidden.*'Old'"):
        detect(declare(path), TABLE)


@pytest.mark.parametrize("title", [[], [["June's orders"], []]])
@pytest.mark.parametrize("rows", [0, 1, 20, 21])
def test_no_number_of_rows_settles_the_choice(tmp_path, rows, title):
    path = write_xlsx(tmp_path / "a.xlsx", May=[HEADER, *MAY], June=[*title, HEADER, *JUNE[:rows]])
    with pytest.raises(UnclearSheet, match=r'sheet = \["May", "June"\]'):
        judge_table(path, TABLE)


def test_a_sheet_with_one_renamed_column_is_not_passed_over(tmp_path):
    path = write_xlsx(tmp_path / "a.xlsx", May=[HEADER, *MAY], June=[[*HEADER[:-1], "sent back"], *JUNE])
    with pytest.raises(UnclearSheet, match="'May' and 'June'"):
        detect(declare(path), TABLE)


@pytest.mark.parametrize("table", [TABLE, None])
def test_a_longer_lookup_sheet_is_passed_over(tmp_path, table):
    lookup = [["depot", "postcode"], *(["east", code] for code in range(200))]
    path = write_xlsx(tmp_path / "a.xlsx", Depots=lookup, Orders=[HEADER, *MAY])
    assert detect(declare(path), table).declared.sheet == "Orders"


def test_declared_sheets_are_read_each_by_its_own_header(tmp_path):
    reversed_june = [line[::-1] for line in [HEADER, *JUNE]]
    path = write_xlsx(tmp_path / "a.xlsx", May=[HEADER, *MAY], June=reversed_june, Notes=[["read me"]])
    source = declare(path, sheet=["May", "June"])
    assert read_column(source) == list_refs(MAY + JUNE)
    assert count_rows(source) == 50
    with pytest.raises(TaskError, match=r"sheet 'Notes'.*missing"):
        read_column(declare(path, sheet=["May", "Notes"]))


def test_a_sheet_cannot_be_declared_twice(tmp_path):
    with pytest.raises(SettingsError, match="each sheet once"):
        declare(tmp_path, sheet=["May", "May"])


def test_each_workbook_of_a_folder_is_examined(tmp_path):
    write_xlsx(tmp_path / "a.xlsx", April=[HEADER, *draw_orders(20)])
    write_xlsx(tmp_path / "b.xlsx", May=[HEADER, *MAY], June=[HEADER, *JUNE])
    with pytest.raises(UnclearSheet, match=r"b\.xlsx.*'June'"):
        detect(declare(tmp_path), TABLE)
