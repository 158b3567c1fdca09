"""Overlapping exports, summary rows with formulas, continued sheets and mixed percentages are found."""

import pytest

from fedbucket.tables.checks.fitness import assess
from tests.support.data.orders import HEADER, TABLE, declare, draw_orders, save, sum_orders
from tests.support.data.workbooks import rewrite_member, write_xlsx

ROWS = draw_orders(240)
SHEET = "xl/worksheets/sheet1.xml"


def find_flaws(source):
    return "\n".join(assess(source, TABLE).flaws)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (ROWS[:200], ROWS),
        (ROWS[:160], ROWS[120:]),
        (ROWS, sorted(ROWS, key=lambda row: row[3])),
        (ROWS[::3], ROWS[::-1]),
        (draw_orders(5000), draw_orders(6000)),
    ],
    ids=["cumulative", "overlapping", "sorted again", "a subset", "large"],
)
def test_files_that_share_rows(tmp_path, first, second):
    save(tmp_path / "orders/a.csv", [HEADER, *first])
    save(tmp_path / "orders/b.csv", [HEADER, *second])
    assert "as many others do, so those rows would count twice" in find_flaws(tmp_path / "orders")


def test_a_sheet_with_some_rows_of_another(tmp_path):
    east = [row for row in ROWS if row[1] == "east"]
    path = write_xlsx(tmp_path / "a.xlsx", All=[HEADER, *ROWS], East=[HEADER, *east])
    assert "sheet 'East', row 2 equals" in find_flaws(declare(path, sheet=["All", "East"]))


@pytest.mark.parametrize(
    ("later", "copy"), [(ROWS, "line 163 equals"), (ROWS[120:], "line 163 equals"), (ROWS[160:], "")]
)
def test_an_export_that_was_appended_again(tmp_path, later, copy):
    flaws = find_flaws(save(tmp_path / "a.csv", [HEADER, *ROWS[:160], HEADER, *later]))
    assert copy in flaws
    assert bool(flaws) == bool(copy)


@pytest.mark.parametrize("kind", ["few values", "an unread column differs"])
def test_rows_that_are_equal_by_chance_are_no_overlap(tmp_path, kind):
    for month, rows in enumerate([ROWS, draw_orders(200, seed=1)]):
        if kind == "few values":
            lines = [
                ["", depot, weight // 30, 5, discount // 20, returned]
                for _, depot, weight, _, discount, returned in rows
            ]
        else:
            lines = [[f"month {month}", *row[1:]] for row in ROWS]
        save(tmp_path / f"orders/{month}.csv", [HEADER, *lines])
    assert find_flaws(tmp_path / "orders") == ""


def test_averages_of_groups_and_an_unlabelled_total_of_some_rows(tmp_path):
    def average(rows, label):
        return [None, f"{label} Average", *(total / len(rows) for total in sum_orders(rows)[2:5]), None]

    groups = [*ROWS[:70], average(ROWS[:70], "May"), *ROWS[70:], average(ROWS[70:], "June"), average(ROWS, "Grand")]
    flaws = find_flaws(save(tmp_path / "a.csv", [HEADER, *groups]))
    assert "--skip-row 'May Average' --skip-row 'June Average' --skip-row 'Grand Average'" in flaws
    assert "line 242" in find_flaws(save(tmp_path / "b.csv", [HEADER, *ROWS, sum_orders(ROWS[::2], None)]))


@pytest.mark.parametrize(
    ("formulas", "is_summary"),
    [
        (["<f>STDEV(C2:C241)</f>", "<f>STDEV(D2:D241)</f>", "<f>SUBTOTAL(107,$E$2:$E$241)</f>"], True),
        (['<f t="shared" ref="C242:E242" si="0">MIN(C2:C241)</f>', *['<f t="shared" si="0"/>'] * 2], True),
        (["<f>AVERAGE(C2:C241)</f>", "", ""], False),  # a record with one imputed value
        (["<f>MAX(D2:D241)</f>", "<f>MAX(E2:E241)</f>", "<f>MAX(C2:C241)</f>"], False),
    ],
)
def test_formulas_over_their_own_columns(tmp_path, formulas, is_summary):
    path = save(tmp_path / "a.xlsx", [HEADER, *ROWS, ["Streuung", "east", 41.25, 42.25, 43.25, "no"]])
    for formula, value in zip(formulas, ("<v>41.25</v>", "<v>42.25</v>", "<v>43.25</v>"), strict=True):
        rewrite_member(path, SHEET, value, formula + value)
    assert ("row 242" in find_flaws(path)) == is_summary
    assert find_flaws(declare(path, skip_rows=["Streuung"])) == ""


@pytest.mark.parametrize("heading", [[], [["No.", "Store", "kg", "EUR", "Rebate", "Back"]]])
def test_a_sheet_that_continues_under_other_headings(tmp_path, heading):
    path = write_xlsx(tmp_path / "a.xlsx", May=[HEADER, *ROWS[:120]], June=[*heading, *ROWS[120:]])
    assert "'June' may continue the sheet 'May'" in find_flaws(path)
    assert find_flaws(declare(path, sheet="May")) == ""


def test_percent_cells_in_only_one_sheet(tmp_path):
    fractions = [[*row[:4], row[4] / 100, row[5]] for row in ROWS[120:]]
    path = write_xlsx(tmp_path / "a.xlsx", May=[HEADER, *ROWS[:120]], June=[HEADER, *fractions])
    assert "sheet 'June': 'discount' is about 0.2" in find_flaws(declare(path, sheet=["May", "June"]))
