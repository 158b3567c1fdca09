"""Lines and cells that would be misread are found, and ordinary ones are not."""

import shutil

import pandas as pd
import pytest

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.checks.fitness import assess, require_trainable_table
from fedbucket.tables.checks.verdict import judge_table
from fedbucket.tables.detect.detection import detect
from fedbucket.tables.detect.file_summary import summarise_files
from fedbucket.tables.formats import delimited
from fedbucket.tables.formats.sources import with_reading
from fedbucket.tables.schema.sites import Sites
from tests.support.data.orders import HEADER, TABLE, declare, draw_orders, save, sum_orders
from tests.support.data.workbooks import rewrite_member, write_workbook, write_xlsx

ROWS = draw_orders(60)
TOTAL = sum_orders(ROWS)
FORMATS = pytest.mark.parametrize("name", ["a.csv", "a.xlsx"])
SHEET = "xl/worksheets/sheet1.xml"


def find_flaws(source, table=TABLE):
    return "\n".join(assess(source, table).flaws)


def summarise(source):
    detection = detect(source, TABLE)
    return summarise_files(detection, "orders", detection.declared)


TOTALS = {
    "at the end": ([*ROWS, TOTAL], 62),
    "above a note": ([*ROWS, [], TOTAL, [], ["Checked by sales"]], 63),
    "at the top": ([sum_orders(ROWS, "All"), *ROWS], 2),
    "in another language": ([*ROWS, sum_orders(ROWS, "Razem")], 62),
    "without a label": ([*ROWS, sum_orders(ROWS, None)], 62),
    "of one column": ([*ROWS, [None, None, None, TOTAL[3]]], 62),
    "of filtered rows": ([*ROWS, sum_orders(ROWS[::2])], 62),
    "of a group": ([*ROWS[:25], sum_orders(ROWS[20:25], "East Total"), *ROWS[25:]], 27),
    "of a group in another language": ([*ROWS[:25], sum_orders(ROWS[5:25], "Razem"), *ROWS[25:]], 27),
    "as an average": ([*ROWS, ["Average", None, *(round(value / 60, 1) for value in TOTAL[2:5])]], 62),
    "as an unlabelled mean": ([*ROWS, [None, None, *(value / 60 for value in TOTAL[2:5])]], 62),
}


@pytest.mark.lengthy
@FORMATS
@pytest.mark.parametrize(("lines", "number"), TOTALS.values(), ids=TOTALS)
def test_a_total_is_found(tmp_path, name, lines, number):
    flaws = find_flaws(save(tmp_path / name, [HEADER, *lines]))
    assert f" {number}: " in flaws
    assert "sums up other rows" in flaws


def test_a_total_is_quoted_with_its_remedy(tmp_path, monkeypatch):
    monkeypatch.setattr(delimited, "_CHUNK_CHARACTERS", 500)
    path = save(tmp_path / "a.csv", [HEADER, *ROWS, TOTAL])
    with pytest.raises(TaskError, match=rf"line 62: 'Total \| {TOTAL[2]} .*skip_rows = \[\"Total\"\]"):
        require_trainable_table(path, TABLE)
    assert require_trainable_table(declare(path, skip_rows=["Total"]), TABLE) == []


def test_a_label_that_records_share_is_not_offered(tmp_path):
    rows = [["2026", *row[1:]] for row in ROWS]
    flaws = find_flaws(save(tmp_path / "a.csv", [HEADER, *rows, ["2026", "Total", *TOTAL[2:]]]))
    assert flaws.endswith("Delete each such row")


def test_a_total_is_found_in_parquet(tmp_path):
    pd.DataFrame([*ROWS, TOTAL], columns=HEADER).to_parquet(tmp_path / "a.parquet")
    assert "row 61" in find_flaws(tmp_path / "a.parquet")


def test_records_that_resemble_totals_pass(tmp_path):
    rated = [[["Poor", "Average", "Good"][index % 3], *row[1:]] for index, row in enumerate(ROWS)]
    large_order = ["Average", None, 900, 9000.5, 40, "no"]
    assert find_flaws(save(tmp_path / "a.csv", [HEADER, *rated, large_order])) == ""


@pytest.mark.parametrize("lines", [[*ROWS, TOTAL], [*ROWS[:9], HEADER[::-1], *ROWS[9:]]], ids=["total", "header"])
@pytest.mark.parametrize("judge", [judge_table, assess], ids=["private", "exact"])
def test_an_approver_is_only_warned(tmp_path, judge, lines):
    fitness = judge(save(tmp_path / "a.csv", [HEADER, *lines]), TABLE)
    assert fitness.problems == []
    assert any("a.csv, line" in notice.line for notice in fitness.notices)


@FORMATS
def test_a_reordered_header_is_found(tmp_path, name):
    swapped = [[ref, depot, price, weight, *rest] for ref, depot, weight, price, *rest in [HEADER, *ROWS[30:]]]
    flaws = find_flaws(save(tmp_path / name, [HEADER, *ROWS[:30], *swapped]))
    assert "32: 'ref | depot | price | weight" in flaws
    assert "second header" in flaws


@FORMATS
@pytest.mark.parametrize("title", [[], [["By depot"]]])
def test_another_table_below_is_found(tmp_path, name, title):
    summary = [[], *title, ["Depot", "Orders", "Weight"], ["east", 20, 45.5], ["west", 21, 44]]
    assert "'Depot | Orders | Weight' starts another table" in find_flaws(
        save(tmp_path / name, [HEADER, *ROWS, *summary])
    )


def test_a_record_with_texts_among_its_numbers_passes(tmp_path):
    assert (
        find_flaws(save(tmp_path / "a.csv", [HEADER, *ROWS[:9], ["R9", "east", "lost", "free", None, "no"], *ROWS[9:]]))
        == ""
    )


def test_an_equal_header_does_not_stop_a_started_study(tmp_path):
    assert find_flaws(with_reading(save(tmp_path / "a.csv", [HEADER, *ROWS[:9], HEADER, *ROWS[9:]]), 2)) == ""


def test_rows_that_equal_the_header_do_not_vanish(tmp_path):
    path = save(
        tmp_path / "a.csv", [["smoker", "dead"], *[["smoker", "dead"], ["smoker", "alive"], ["no", "dead"]] * 9]
    )
    columns = {"smoker": TABLE.columns["depot"], "dead": TABLE.columns["returned"]}
    table = TABLE.model_copy(update={"columns": columns, "target": "dead"})
    assert "named like their values" in find_flaws(path, table)


@pytest.mark.parametrize(("rows", "copy"), [(3, "may - Copy.csv"), (30, "may.xlsx")])
def test_a_copy_in_a_folder_is_found(tmp_path, rows, copy):
    save(tmp_path / "may.csv", [HEADER, *ROWS[:rows]])
    save(tmp_path / copy, [HEADER, *ROWS[:rows]])
    flaws = find_flaws(tmp_path)
    assert copy in flaws
    assert "count twice" in flaws


def test_repeated_rows_and_empty_parts_are_kept(tmp_path):
    save(tmp_path / "a.csv", [HEADER, *ROWS, *ROWS])
    save(tmp_path / "b.csv", [HEADER])
    shutil.copy(tmp_path / "b.csv", tmp_path / "c.csv")
    for partition in ("year=1", "year=2"):
        save(tmp_path / partition / "d.csv", [HEADER, ROWS[0]])
    fitness = assess(tmp_path, TABLE)
    assert fitness.flaws == []
    assert fitness.checked.rows == 122


@pytest.mark.parametrize("stray", ["README.txt", "m.txt", "z.txt"])
def test_a_stray_file_is_named(tmp_path, stray):
    save(tmp_path / "a.csv", [HEADER, *ROWS[:30]])
    save(tmp_path / "x.csv", [HEADER, *ROWS[30:]])
    (tmp_path / stray).write_text("Monthly exports.\nAsk sales.\n")
    with pytest.raises(TaskError, match=f"{stray}.*out of the folder"):
        assess(tmp_path, TABLE)


def test_skipped_files_are_named(tmp_path):
    for name in ("may.csv", "_june.csv", "_SUCCESS", ".DS_Store"):
        save(tmp_path / name, [HEADER, *ROWS])
    assert summarise(declare(tmp_path)) == [
        "orders: 1 file with 60 rows; not read: '_june.csv'",
        "orders/may.csv: 60 rows",
    ]


@pytest.mark.parametrize(
    ("area", "finding"),
    [("B2:B5", "'depot' is merged with a neighbour in three\xa0cells, such as B3"), ("C9:D9", "'price'")],
)
def test_merged_cells_in_a_used_column_are_found(tmp_path, area, finding):
    path = write_xlsx(tmp_path / "a.xlsx", lambda book: book["A"].merge_cells(area), A=[HEADER, *ROWS])
    assert finding in find_flaws(path)


@pytest.mark.parametrize("area", ["A1:F1", "A3:A9", "A63:F64"], ids=["title", "unused column", "note"])
def test_other_merged_cells_pass(tmp_path, area):
    lines = [["Orders"], HEADER, *ROWS, ["Checked by sales"]]
    assert find_flaws(write_xlsx(tmp_path / "a.xlsx", lambda book: book["A"].merge_cells(area), A=lines)) == ""


def test_open_document_shows_merged_cells_and_hidden_rows(tmp_path):
    rows = [[str(cell) for cell in row] for row in ROWS]
    rows[0][1] = "upper"
    rows[1][1] = ""
    path = tmp_path / "a.ods"
    write_workbook(path, {"A": [HEADER, *rows]})
    rewrite_member(path, "content.xml", "><text:p>upper", ' table:number-rows-spanned="2"><text:p>east')
    row = '><table:table-cell office:value-type="string"><text:p>R00009'
    rewrite_member(path, "content.xml", row, f' table:visibility="filter"{row}')
    assert "such as B3" in find_flaws(path)
    assert "includes 1 hidden" in summarise(declare(path))[0]


@pytest.mark.parametrize(
    ("stored", "is_flaw"),
    [("<v></v>", True), ("<v />", True), ("", True), ("<v>0</v>", True), ("<v>6</v>", False)],
    ids=["empty", "empty tag", "absent", "a stand-in", "calculated"],
)
def test_formulas_without_a_result_are_found(tmp_path, stored, is_flaw):
    path = write_xlsx(tmp_path / "a.xlsx", A=[HEADER, *([*row[:3], "=2*3", *row[4:]] for row in ROWS)])
    rewrite_member(path, SHEET, "<v></v>", stored)
    assert ("'price' has a formula without a stored result in 60\xa0cells" in find_flaws(path)) == is_flaw


def test_a_formula_may_give_an_empty_text(tmp_path):
    path = write_xlsx(tmp_path / "a.xlsx", A=[HEADER, [*ROWS[0][:3], '=""', *ROWS[0][4:]], *ROWS[1:]])
    rewrite_member(path, SHEET, '<c r="D2">', '<c r="D2" t="str">')
    assert find_flaws(path) == ""


def test_filtered_rows_are_used_and_counted(tmp_path):
    def hide(book):
        for row in (5, 6, 7, 90):
            book["A"].row_dimensions[row].hidden = True

    path = write_xlsx(tmp_path / "a.xlsx", hide, A=[HEADER, *ROWS], Notes=[["read me"]])
    expected = "orders: 60 rows from the sheet 'A'; includes 3 hidden or filtered rows; not read: 'Notes'"
    assert summarise(declare(path)) == [expected]


@FORMATS
@pytest.mark.parametrize(
    ("header", "lost"),
    [
        ([["ref", "depot", "Order", None, None, "returned"], [None, None, "weight", "price", "discount"]], "'price'"),
        ([["ref", "depot", "Order", "Order", "Order", "returned"], HEADER], "'price'"),
        ([["ref", "Order"], [None, *HEADER[1:]]], "'ref'"),
    ],
)
def test_a_header_of_two_rows_that_loses_columns_stops(tmp_path, name, header, lost):
    with pytest.raises(TaskError, match=rf"two rows \(1 and 2\).*{lost}"):
        Sites([save(tmp_path / name, [*header, *ROWS])])


@FORMATS
def test_headings_of_groups_above_a_whole_header_pass(tmp_path, name):
    assert Sites([save(tmp_path / name, [["Who", None, "What"], HEADER, *ROWS])]).names == HEADER


@FORMATS
def test_notes_and_units_are_declared_for_a_draft(tmp_path, name):
    lines = [HEADER, [None, None, "kg", "EUR", "%"], *ROWS[:30], [None, "Second half"], *ROWS[30:], [], ["v2"]]
    detection = detect(declare(save(tmp_path / name, lines)))
    assert detection.declared.skip_rows == ("kg", "Second half", "v2")
    assert detection.survey.rows == 60


@pytest.mark.parametrize("last", [["R99999"], [None, "east"], [None, None, None, None, None, "yes"], ["new", "east"]])
def test_a_record_with_one_value_is_no_note(tmp_path, last):
    assert detect(declare(save(tmp_path / "a.csv", [HEADER, *ROWS, last]))).survey.rows == 61


def test_a_label_of_records_is_never_declared(tmp_path):
    rows = [row[1:] for row in ROWS]
    detection = detect(declare(save(tmp_path / "a.csv", [HEADER[1:], *rows, [], ["east"], ["Checked by sales"]])))
    assert detection.declared.skip_rows == ("Checked by sales",)
    assert detection.survey.rows == 61


def test_a_note_is_a_flaw_only_where_it_would_be_counted(tmp_path):
    path = save(tmp_path / "a.csv", [HEADER, *ROWS, [], ["Checked by sales"]])
    assert find_flaws(path) == ""
    assert "'Checked by sales' seems to be a note" in find_flaws(
        path, TABLE.model_copy(update={"outcome_required": False})
    )
