"""A command parses each sheet once."""

from collections import Counter

import pytest
from click.testing import CliRunner

from fedbucket.tables.formats import workbooks
from fedbucket.ui.cli import main
from tests.support.data.workbooks import write_xlsx


@pytest.fixture
def parses(monkeypatch):
    counts = Counter()
    check = workbooks.check_excel_sheet

    def count(path, *arguments, **options):
        counts[path.name] += 1
        return check(path, *arguments, **options)

    monkeypatch.setattr(workbooks, "check_excel_sheet", count)
    return counts


@pytest.mark.lengthy
def test_new_check_and_predict_parse_once(tmp_path, monkeypatch, parses):
    monkeypatch.chdir(tmp_path)
    files = ["north.xlsx", "south.xlsx", "west.xlsx"]
    for site, file in enumerate(files):
        rows = [[20 + (row * (site + 2)) % 61 + row / 1000, int(row % 3 == 0)] for row in range(150)]
        write_xlsx(tmp_path / file, Rows=[["age", "died"], *rows])

    def count(line):
        parses.clear()
        result = CliRunner().invoke(main, line.split())
        assert result.exit_code == 0, result.output
        return dict(parses)

    once = dict.fromkeys(files, 1)
    assert count(f"new study --from {' '.join(files)} --target died --model glm --no-privacy") == once
    assert count("check study/federation.toml") == once
    count("run study/federation.toml --simulate --no-baselines")
    assert count("predict runs/study north.xlsx --out risks.csv") == {"north.xlsx": 1}


def test_a_changed_workbook_is_read_again(tmp_path):
    with workbooks.keeping_workbooks():
        for rows in ([["age"], [50]], [["age"], [60], [70]]):
            assert workbooks.read_sheet(write_xlsx(tmp_path / "rows.xlsx", Rows=rows), None) == rows


def test_few_workbooks_are_kept(tmp_path, monkeypatch, parses):
    monkeypatch.setattr(workbooks, "_MAX_KEPT_BYTES", 0)
    first, second = (write_xlsx(tmp_path / file, Rows=[["age"], [50]]) for file in ("a.xlsx", "b.xlsx"))
    with workbooks.keeping_workbooks():
        for path in (first, first, second, first):
            workbooks.read_sheet(path, None)
    assert parses == {"a.xlsx": 2, "b.xlsx": 1}
