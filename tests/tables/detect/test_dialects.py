"""Seeded properties of `[table] version = 2`: every dialect gives the same rows, and no row changes another.

A *dialect* is a way to write a table: its encoding, its delimiter, and its spelling of numbers, dates and categories.
"""

import csv
import gzip
import io
import random
import unicodedata
from datetime import date, timedelta

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import FileFormat, Numeric, Table, validate
from fedbucket.tables.detect.detection import detect
from fedbucket.tables.formats import delimited
from fedbucket.tables.formats.arrow import ArrowText
from fedbucket.tables.formats.normalising import level_key, parse_day, parse_number
from fedbucket.tables.formats.raw import RawColumn
from fedbucket.tables.formats.sources import RawBlock, Source
from fedbucket.tables.rows.columns import read_split
from fedbucket.tables.rows.parsing import parse_raw, read_blocks
from tests.support.data.workbooks import write_workbook

COLUMNS = {
    "cost": {"kind": "numeric"},
    "dose": {"kind": "numeric"},
    "seen": {"kind": "date"},
    "ward": {"kind": "category", "levels": ["Gériatrie", "Day care"]},
    "died": {"kind": "category", "levels": ["no", "yes"]},
}
CONTENT = {"version": 2, "task": "classification", "target": "died", "model": "additive", "columns": COLUMNS}
TABLE = validate(Table, CONTENT, "test")
NAMES = list(COLUMNS)


def draw_rows(seed, count=80):
    draw = random.Random(seed)
    rows = []
    for _ in range(count):
        cost = round(draw.uniform(-3000, 3000), 2)
        is_dose_missing = draw.random() < 0.1
        dose = None if is_dose_missing else round(draw.uniform(0.5, 3), 3)
        seen = date(2023, 1, 1) + timedelta(draw.randrange(700))
        ward = draw.choice(["Gériatrie", "Day care"])
        died = draw.choice(["no", "yes"])
        rows.append([cost, dose, seen, ward, died])
    return rows


def as_csv(rows, names=NAMES, **options):
    out = io.StringIO()
    csv.writer(out, **options).writerows([names, *rows])
    return out.getvalue()


def declared(path, **settings):
    """Return a source that reads `path` with these `FileFormat` settings."""
    return Source.of(path, validate(FileFormat, settings, "test"))


def assert_rows(source, rows, tmp_path):
    """Assert that a source has `rows` in any order, and holds out the same rows as a plain CSV file of `rows` does."""
    plain = tmp_path / "plain.csv"
    plain.write_text(as_csv(rows), encoding="utf-8")
    split = read_split(source, TABLE)
    for actual, expected in zip(split, read_split(plain, TABLE), strict=True):
        actual_order = np.argsort(actual.values["cost"])
        expected_order = np.argsort(expected.values["cost"])
        for name in NAMES:
            np.testing.assert_array_equal(
                actual.values[name][actual_order], expected.values[name][expected_order], name
            )
    read_costs = np.concatenate([part.values["cost"] for part in split])
    written_costs = [cost for cost, *_ in rows]
    assert sorted(read_costs) == sorted(written_costs)


def write_dialect(path, rows, draw):
    """Write `rows` in a dialect that the random generator `draw` chooses."""
    thousands, decimal = draw.choice([(",", "."), (".", ","), (" ", ","), ("'", ".")])
    minus = draw.choice("-−")
    currency = draw.choice(["", " €", " USD"])
    form = draw.choice(["%Y-%m-%d 23:30:00+05:00", "%d.%m.%Y", "%m/%d/%Y %I:%M %p", "%d/%m/%y", "%d%b%Y", "%B %d, %Y"])
    case = draw.choice([str, str.upper, str.title])
    unicode_form = draw.choice(["NFC", "NFD"])
    note = draw.choice(["plain", 'a "b", c; d', "two\nlines"])

    def number(value):
        if value is None:
            return "NA"
        return f"{value:,}".translate(str.maketrans({",": thousands, ".": decimal, "-": minus}))

    cells = [
        [
            note,
            number(cost) + currency,
            number(dose),
            seen.strftime(form),
            f" {unicodedata.normalize(unicode_form, case(ward))} ",
            draw.choice([case(died), died[0], str(died == "yes")]),
        ]
        for cost, dose, seen, ward, died in rows
    ]
    title = draw.choice(["", "Export of admissions\n\n"])
    body = as_csv(
        cells,
        ["note", *map(case, NAMES)],
        delimiter=draw.choice(",;\t|"),
        lineterminator=draw.choice(["\n", "\r\n"]),
        quoting=draw.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    )
    footer = draw.choice(["", f"({len(rows)} rows)\n"])
    encoding = draw.choice(["utf-8", "utf-8-sig", "utf-16"])
    content = (title + body + footer).encode(encoding)
    is_compressed = draw.choice([False, True])
    if is_compressed:
        content = gzip.compress(content)
    path.write_bytes(content)


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", range(40))
def test_a_table_in_any_text_dialect_gives_the_same_rows_and_split(tmp_path, seed, monkeypatch):
    monkeypatch.setattr(delimited, "_CHUNK_CHARACTERS", 1500)  # so that the file is read in several chunks
    rows = draw_rows(seed)
    write_dialect(tmp_path / "site.csv", rows, random.Random(seed))
    detection = detect(declared(tmp_path / "site.csv"), TABLE)
    assert not detection.ambiguous
    assert_rows(detection.source, rows, tmp_path)


def draw_cell(draw):
    """Return a random cell, joined from pieces that a parser of numbers or dates might misread."""
    characters = "0123456789" * 2 + '.,.,-+e_ %<"\t'  # repeated characters are drawn more often
    pieces = [*characters, "nan", "inf", "0x", "−", "\0", "2024-02-29", "T1", "yes", "0" * 600]
    return "".join(draw.choices(pieces, k=draw.choice([0, 1, 1, 2, 2, 3, 5])))


def parse_cells(cells, settings):
    """Parse `cells` as each column of TABLE. Return a row per cell, with each column's value and missing flag."""
    block = parse_raw(TABLE.columns, RawBlock(dict.fromkeys(NAMES, cells), ","), FileFormat(**settings))
    values_and_flags = []
    for name in NAMES:
        values_and_flags += [block[name].values, block[name].missing]
    return np.column_stack(values_and_flags)


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("settings", [{}, {"decimal": ","}, {"thousands": "", "missing": ("9", "yes")}])
def test_cell_parses_the_same_in_any_context(settings):
    draw = random.Random(0)
    random_cells = {draw_cell(draw) for _ in range(900)}
    edge_cases = {"1,234", "1.234", "1e999", "0" * 1001, "+1", "1.", ".5"}
    cells = sorted(random_cells | edge_cases)
    expected = parse_cells(RawColumn(cells), settings)
    np.testing.assert_array_equal(parse_cells(ArrowText(pa.array(cells)), settings), expected)
    alone = [parse_cells(ArrowText(pa.array([cell])), settings) for cell in cells]
    np.testing.assert_array_equal(np.concatenate(alone), expected)


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", range(30))
def test_one_more_row_changes_no_other_row_and_is_never_refused(tmp_path, seed):
    draw = random.Random(seed)
    rows = draw_rows(seed, 30)
    extra = []
    for _column in ("cost", "dose", "seen", "ward"):
        awkward_cells = [draw_cell(draw), "x" * 200_000, "1,5", "13/01/2024"]
        extra.append(draw.choice(awkward_cells))
    extra.append("yes")  # a valid target
    position = draw.randrange(len(rows))
    before = tmp_path / "before.csv"
    before.write_text(as_csv(rows), encoding="utf-8")
    after = tmp_path / "after.csv"
    after.write_text(as_csv([*rows[:position], extra, *rows[position:]]), encoding="utf-8")
    (block_before,) = read_blocks(before, TABLE, NAMES)
    (block_after,) = read_blocks(after, TABLE, NAMES)
    for name in NAMES:
        np.testing.assert_array_equal(np.delete(block_after[name].values, position), block_before[name].values)
    growth = [
        len(set_after) - len(set_before)
        for set_before, set_after in zip(read_split(before, TABLE), read_split(after, TABLE), strict=True)
    ]
    assert sorted(growth) == [0, 1]  # the extra row joins either the training set or the held-out set


@pytest.mark.parametrize("seed", range(3))
def test_arrow_splits_a_line_as_the_plain_splitter_does(seed):
    from fedbucket.tables.formats.arrow import split_lines

    draw = random.Random(seed)
    accepted_lines = 0
    for _ in range(700):
        line = "".join(draw.choices(['"', '"', ",", ",", "a", " ", "é", "\\", "\ufeff"], k=draw.randrange(1, 8)))
        columns = split_lines(line + "\n", ",", quoting=True, width=2, positions=[0, 1])
        if columns:  # None unless Arrow accepts the line as a row of two cells
            assert [column.texts()[0] for column in columns] == delimited.split_row(line, ","), line
            accepted_lines += 1
    assert accepted_lines > 30


@pytest.mark.parametrize("separator", [",", " "])
def test_empty_cells_beside_a_quoted_one_keep_their_places(separator):
    line = separator.join(["1", "", '"a b"', "", "2"])
    assert delimited.split_row(line, separator) == ["1", "", "a b", "", "2"]


def test_parquet_shards_with_hive_partitions_give_the_same_rows(tmp_path):
    rows = draw_rows(1)
    columns = zip(*rows, strict=True)
    cells_by_name = dict(zip(NAMES, columns, strict=True))
    cells_by_name["unused"] = [[1]] * len(rows)  # a column of lists
    arrow = pa.table(cells_by_name)
    arrow = arrow.set_column(1, "dose", arrow["dose"].cast(pa.float32()))
    parquet.write_to_dataset(arrow, tmp_path / "lake", partition_cols=["ward"])
    (tmp_path / "lake/_SUCCESS").write_text("done")
    # Parquet stores numbers and not text, so the declared decimal comma must have no effect.
    assert_rows(declared(tmp_path / "lake", decimal=","), rows, tmp_path)
    (tmp_path / "lake/_delta_log").mkdir()  # marks a Delta Lake table, whose files may still hold deleted rows
    with pytest.raises(TaskError, match="deleted rows"):
        read_split(tmp_path / "lake", TABLE)


def test_a_shard_without_an_agreed_column_is_refused_by_name(tmp_path):
    (tmp_path / "a.csv").write_text(as_csv(draw_rows(0)), encoding="utf-8")
    (tmp_path / "b.csv").write_text("cost,died\n1,yes\n")
    with pytest.raises(TaskError, match=r"b\.csv.*'dose'"):
        read_split(tmp_path, TABLE)


def test_the_sheet_and_title_of_a_workbook_are_detected(tmp_path):
    rows = draw_rows(2)
    write_workbook(tmp_path / "book.ods", {"Notes": [["read me"]], "Data": [["Admissions"], NAMES, *rows]})
    detection = detect(declared(tmp_path / "book.ods", decimal=","), TABLE)
    assert detection.declared.sheet == "Data"
    assert detection.declared.title_lines == 1
    assert_rows(detection.source, rows, tmp_path)


@pytest.mark.parametrize("suffix", ["sav", "dta"])
def test_spss_and_stata_files_are_read_with_their_value_labels(tmp_path, suffix):
    import pandas as pd
    import pyreadstat

    rows = draw_rows(3)
    codes = {"no": 1, "yes": 2}
    frame = pd.DataFrame([[*inputs, codes[died]] for *inputs, died in rows], columns=NAMES)
    write = getattr(pyreadstat, f"write_{suffix}")
    path = tmp_path / f"site.{suffix}"
    write(frame, str(path), variable_value_labels={"died": {1: "no", 2: "yes"}})
    assert_rows(path, rows, tmp_path)


def test_renames_level_maps_factors_and_missing_codes_are_applied(tmp_path):
    rows = draw_rows(4)
    codes = {"no": "1", "yes": "2"}
    site_rows = [[cost * 4, dose or -999, seen, ward, codes[died]] for cost, dose, seen, ward, died in rows]
    path = tmp_path / "own.csv"
    path.write_bytes(as_csv(site_rows, ["Kosten", *NAMES[1:]]).encode("mac_roman"))
    columns = {"cost": {"name": "Kosten", "factor": 0.25}, "died": {"levels": {"1": "no", "2": "yes"}}}
    detection = detect(declared(path, missing=["-999"], columns=columns), TABLE)
    assert detection.declared.encoding == "mac_roman"
    assert_rows(detection.source, rows, tmp_path)


def test_stray_quotation_marks_never_swallow_rows(tmp_path):
    rows = draw_rows(5)
    notes = {3: '"tall', 9: '5"'}  # by row. These seem to quote everything from row 3 (line 5) to row 9.
    lines = []  # joined by hand, because a CSV writer would escape the quotation marks
    for index, row in enumerate(rows):
        cells = ["" if value is None else str(value) for value in row]
        lines.append(",".join([*cells, notes.get(index, "")]))
    path = tmp_path / "a.csv"
    path.write_text("\n".join([",".join([*NAMES, "note"]), *lines]), encoding="utf-8")
    with pytest.raises(TaskError, match=r"line 5: .*quoting = false"):
        read_split(path, TABLE)
    assert_rows(detect(declared(path), TABLE).source, rows, tmp_path)


def truncate(data):
    return data[:-20]


def compress_and_truncate(data):
    return truncate(gzip.compress(data))


@pytest.mark.parametrize("damage", [truncate, compress_and_truncate])
def test_a_truncated_file_is_refused(tmp_path, damage):
    path = tmp_path / "a.csv"
    path.write_bytes(damage(as_csv(draw_rows(6)).encode()))
    with pytest.raises(TaskError, match=r"a\.csv"):
        detect(declared(path), TABLE)


@pytest.mark.parametrize(
    "limit", ["formats.delimited.MAX_TEXT", "rows.parsing.MAX_VALUES", "formats.sources.MAX_COLUMNS"]
)
def test_a_file_beyond_a_limit_is_refused_with_the_limit(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(f"fedbucket.tables.{limit}", 4)
    path = tmp_path / "a.csv"
    path.write_bytes(gzip.compress(as_csv(draw_rows(6)).encode()))
    with pytest.raises(TaskError, match="at most 4 "):
        read_split(path, TABLE)


def test_version_1_keeps_its_reading(tmp_path):
    path = tmp_path / "a.csv"
    path.write_text(as_csv([[1, 1, "", "", "Yes"], ["<2", 1, "", "", "no"]]))
    costs = {}
    for version in (1, 2):
        split = read_split(path, TABLE.model_copy(update={"version": version}))
        costs[version] = np.concatenate([part.values["cost"] for part in split])
    # Version 1 drops the first row, because "Yes" is not "yes", and cannot read the second row's cost "<2".
    np.testing.assert_array_equal(costs[1], [np.nan])
    assert sorted(costs[2]) == [1, 2]


def test_numbers_are_read_as_people_write_them():
    expected = {"<0.6": 0.6, "≥ 90": 90, "(0.3)": -0.3, "−1,5": -1.5, "-$1,222.89": -1222.89, "1.222,89 €": 1222.89}
    expected |= {"1 234": 1234, "12,34,567": 1234567, "１２": 12, "97 %": 97, "5-": -5, "1,5E3": 1500, "0,123": 0.123}
    assert {text: parse_number(text) for text in expected} == expected
    # The second argument is the thousands separator.
    assert parse_number("1,234", ",") == 1234
    assert parse_number("1,234", ".") == 1.234
    assert parse_number("1.234", ",") == 1.234
    assert parse_number("1.234", ".") == 1234
    assert np.isnan([parse_number(text) for text in ("1-2", "1 2", "1_0", "1.2.3", "--1", "inf", "5 mg", "")]).all()


def test_dates_are_read_without_guessing_the_order():
    written = ["2024-03-04T23:59:00-08:00", "2024/3/4", "20240304", "04MAR2024:08:30:00", "4. März 2024", "04.03.2024"]
    written += ["Monday, March 4th, 2024", "4 de marzo de 2024", "04-Mar-24"]
    march_4 = date(2024, 3, 4).toordinal()
    assert {parse_day(text) for text in written} == {march_4}
    assert parse_day("3/4/24 8:30 PM", "%m/%d/%Y") == march_4
    assert parse_day("45355", "excel") == march_4
    # A date with dots has the day first. With slashes and the year last, it needs a format even if the day exceeds 12.
    assert np.isnan([parse_day(text) for text in ("04/03/2024", "30/01/2024", "2023-02-29", "March 2024")]).all()


def test_codes_keep_their_leading_zeros():
    level_keys = [level_key(text) for text in ("007", "1.0", "1,50", "100", " None ", "N/A")]
    assert level_keys == ["007", "1", "1.5", "100", "none", ""]  # the empty key is a missing value


def test_a_superscript_is_not_read_as_a_digit():
    assert np.isnan([parse_number(text) for text in ("10⁵", ">10³", "12.5¹")]).all()


@pytest.mark.parametrize("form", ["%m/%d/%Y", "%d/%m/%Y", "%Y/%m/%d"])
def test_a_month_name_is_read_under_any_declared_format(form):
    assert parse_day("05-Jan-2020", form) == date(2020, 1, 5).toordinal()


@pytest.mark.parametrize(("decimal", "code", "number"), [(".", "9,999", "9.999"), (",", "9.999", "9,999")])
def test_a_missing_code_is_spelled_like_the_cells(decimal, code, number):
    block = RawBlock({"x": RawColumn([code, number])}, "\t")
    parsed = parse_raw({"x": Numeric(kind="numeric")}, block, FileFormat(decimal=decimal, missing=(code,)))
    np.testing.assert_array_equal(parsed["x"].values, [np.nan, 9.999])


@pytest.mark.parametrize("ambiguous_cells", [["1,234"], ["1.234"], ["1,234", "1.234"]])
@pytest.mark.parametrize(("file_mark", "column_mark"), [(".", ","), (",", ".")])
def test_column_keeps_its_own_decimal_mark(tmp_path, file_mark, column_mark, ambiguous_cells):
    """The columns a and b prove the file's decimal mark, and the first cell of c proves the other one."""
    lines = ["a\tb\tc"]
    for cell in [f"1{column_mark}5", *ambiguous_cells]:
        lines.append(f"2{file_mark}5\t3{file_mark}5\t{cell}")
    path = tmp_path / "rows.tsv"
    path.write_text("\n".join(lines))
    detection = detect(Source.of(path, None))
    assert detection.declared.column("c").decimal == column_mark
    assert detection.declared.column("a").decimal is None
