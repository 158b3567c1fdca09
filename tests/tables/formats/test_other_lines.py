"""Repeated headers, labelled lines and footers are no rows. Each is judged by itself."""

import pytest

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.checks.verdict import skipping_malformed
from fedbucket.tables.detect.detection import detect
from fedbucket.tables.formats import delimited
from fedbucket.tables.formats.sources import read_raw, with_reading
from tests.support.data.orders import HEADER, TABLE, declare, draw_orders, list_refs, read_column, save, sum_orders

ROWS = draw_orders(30)


def append(path, text):
    with path.open("a", encoding="utf-8") as file:
        file.write(text)
    return path


@pytest.mark.parametrize("name", ["a.csv", "a.xlsx"])
def test_an_equal_header_is_no_row_in_the_new_reading(tmp_path, name):
    path = save(tmp_path / name, [HEADER, *ROWS[:9], [name.upper() for name in HEADER], *ROWS[9:]])
    assert read_column(path) == list_refs(ROWS)
    assert "REF" in read_column(with_reading(path, 2))


@pytest.mark.parametrize("malformed", ["", "1,2\n"], ids=["split by Arrow", "split by line"])
def test_both_splitters_skip_the_same_lines(tmp_path, malformed):
    lines = [
        "id,x,y",
        "1,2,3",
        '\ufeff"id","x","y"',
        " TOTAL ,9,9",
        ',"Total",9',
        "Total knee,2,3",
        "id,x,3",
        "4,Total,3",
    ]
    path = append(tmp_path / "a.csv", "\n".join(lines) + "\n" + malformed)
    source = declare(path, skip_rows=["Total"], skip_malformed=True)
    assert read_column(source, "id") == ["1", "Total knee", "id", "4"]


def test_a_label_skips_a_row_of_a_sheet(tmp_path):
    path = save(tmp_path / "a.xlsx", [HEADER, *ROWS, sum_orders(ROWS)])
    assert read_column(declare(path, skip_rows=["total"])) == list_refs(ROWS)


def test_a_single_column_keeps_a_value_that_equals_its_name(tmp_path):
    assert read_column(append(tmp_path / "a.csv", "dead\nalive\ndead\n"), "dead") == ["alive", "dead"]


def test_a_footer_allows_no_other_broken_line(tmp_path):
    path = append(save(tmp_path / "a.csv", [HEADER, *ROWS]), "Source: sales\n\n(30 rows)\n")
    detection = detect(declare(path), TABLE)
    assert detection.declared.footer
    assert read_column(detection.source) == list_refs(ROWS)
    path.write_text(path.read_text().replace("R00003,", "R00003,Old Town,"))
    with pytest.raises(TaskError, match="line 5: expected 6 cells"):
        read_column(detection.source)
    assert len(read_column(skipping_malformed(detection.source))) == 29


@pytest.mark.parametrize("chunk", [20, 2**20])
@pytest.mark.parametrize("ending", ["R9\nR8,east,1,2,3,no\n", "R9;east;1;2;3;no\n", "note\n" * 6])
def test_a_footer_is_a_few_notes_below_the_last_row(tmp_path, monkeypatch, ending, chunk):
    monkeypatch.setattr(delimited, "_CHUNK_CHARACTERS", chunk)
    path = append(save(tmp_path / "a.csv", [HEADER, *ROWS]), ending)
    with pytest.raises(TaskError, match="line 32: expected 6 cells"):
        read_column(declare(path, footer=True))


@pytest.mark.parametrize("later_row", ["", "R8,east,1,2,3,no\n"])
def test_a_later_row_changes_no_count_of_a_private_round(tmp_path, later_row):
    path = append(save(tmp_path / "a.csv", [HEADER, *ROWS]), "Source: sales\n(30 rows)\n" + later_row)
    skipped = []
    blocks = list(read_raw(skipping_malformed(declare(path, footer=True)), ["ref"], skipped))
    assert len(blocks[0].columns["ref"]) == 30 + bool(later_row)
    assert skipped == []
