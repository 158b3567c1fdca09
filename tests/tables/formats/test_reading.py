"""Reading tables in common formats, and refusing other files with a one-line error."""

import math
import random
from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import parquet

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings.file_format import FileFormat
from fedbucket.tables.formats.cells import cell_to_day, cell_to_level, cell_to_number, is_identifier_name
from fedbucket.tables.formats.reading import read_column_names, read_text_blocks
from fedbucket.tables.formats.sources import Source, list_shards, read_raw
from fedbucket.tables.rows.parsing import read_blocks
from tests.support.data.tables import table_of

PLAIN = "months,purpose\n1.5,car\n24,größe\n"


def read(path: Path) -> dict[str, list[str]]:
    columns: dict[str, list[str]] = {name: [] for name in read_column_names(path)}
    for block in read_text_blocks(path):
        for name, cells in block.items():
            columns[name] += cells
    return columns


@pytest.mark.parametrize(
    "content",
    [
        PLAIN.encode(),
        b"\xef\xbb\xbf" + PLAIN.encode(),
        PLAIN.encode("latin-1"),
        PLAIN.encode("utf-16"),
        PLAIN.replace("\n", "\r\n").encode(),
        PLAIN.replace(",", "\t").encode(),
        PLAIN.replace(",", "|").encode(),
        PLAIN.replace(",", ";").replace(".", ",").encode(),
        b"\n" + PLAIN.encode() + b",\n\n",
    ],
    ids=["UTF-8", "byte-order mark", "Latin-1", "UTF-16", "Windows", "tabs", "bars", "semicolons", "empty lines"],
)
def test_encodings_and_delimiters_give_the_same_table(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "loans.csv").write_bytes(content)
    assert read(tmp_path / "loans.csv") == {"months": ["1.5", "24"], "purpose": ["car", "größe"]}


def test_a_cell_may_hold_separators_and_quotation_marks(tmp_path: Path) -> None:
    (tmp_path / "loans.csv").write_text('months,purpose\n1,"a ""new"" car, red"\n12",a 12" screen\n')
    assert read(tmp_path / "loans.csv") == {"months": ["1", '12"'], "purpose": ['a "new" car, red', 'a 12" screen']}


@pytest.mark.parametrize("next_line", ['3,12"', '3,"12"', '3,"12'])
def test_open_quote_cannot_swallow_other_rows(next_line: str, tmp_path: Path) -> None:
    """Under example-level DP, a row must not change which other rows are read."""
    (tmp_path / "loans.csv").write_text(f'months,purpose\n1,car\n2,"12\n{next_line}\n4,car\n')
    with pytest.raises(TaskError, match="line 3: a quotation mark is opened and not closed in this line"):
        read(tmp_path / "loans.csv")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "got an empty file"),
        (b"PK\x03\x04" + bytes(99), "expected a CSV or Parquet file, got an Excel file or a zip: save it as CSV"),
        (b"\x89PNG" + bytes(99), "expected a CSV or Parquet file, got binary data"),
        (b'{"months": 1, "purpose": "car"}', "expected a CSV or Parquet file, got JSON"),
        (b"<html>no table</html>", "expected a table: names in the first line"),
        (b"1,2\n3,4\n", "expected the names of the columns in the first line, got numbers"),
        (b"a,b,a\n1,2,3\n", "expected every name once in the first line, got 'a' twice"),
        (b"a,b\n1,2\n3\n", "line 3: expected 2 cells, as many as names in the first line, got 1"),
        (b"a,b\n1,2,3\n", "line 2: expected 2 cells, as many as names in the first line, got 3"),
        (b'a,b\n1,"2\n3,4\n', "line 2: a quotation mark is opened and not closed in this line"),
        (b'a,b\n1,"2"2\n3,4\n', "line 2: expected a row of a CSV file"),
        (b"PAR1" + bytes(99), "intact Parquet"),
    ],
)
def test_invalid_file_is_refused_in_one_line(content: bytes, message: str, tmp_path: Path) -> None:
    path = tmp_path / "loans.csv"
    path.write_bytes(content)
    with pytest.raises(TaskError) as caught:
        read(path)
    assert str(caught.value).startswith(str(path))
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)


def test_error_names_missing_and_present_columns(tmp_path: Path) -> None:
    (tmp_path / "loans.csv").write_text(PLAIN)
    with pytest.raises(TaskError, match="missing: 'age'; the file has 'months', 'purpose'"):
        list(read_text_blocks(tmp_path / "loans.csv", ["months", "age"]))


def test_parquet_is_read_as_the_same_text_by_row_groups(tmp_path: Path) -> None:
    arrow = pytest.importorskip("pyarrow")
    from datetime import date

    from pyarrow import parquet

    columns = {
        "months": [1.5, None, 3.0],
        "bad": [True, False, None],
        "since": [date(2020, 1, day) for day in (1, 2, 3)],
    }
    table = arrow.table(columns | {"purpose": arrow.array(["car", "car", "house"]).dictionary_encode()})
    parquet.write_table(table, tmp_path / "loans.parquet", row_group_size=2)
    assert read(tmp_path / "loans.parquet") == {
        "months": ["1.5", "", "3"],
        "bad": ["true", "false", ""],
        "since": ["2020-01-01", "2020-01-02", "2020-01-03"],
        "purpose": ["car", "car", "house"],
    }


def test_only_requested_parquet_columns_are_read(tmp_path: Path) -> None:
    arrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    table = arrow.table({"vectors": [[1, 2], [3]], "months": [1, 2]})
    parquet.write_table(table, tmp_path / "loans.parquet")
    assert [dict(block) for block in read_text_blocks(tmp_path / "loans.parquet", ["months"])] == [
        {"months": ("1", "2")}
    ]
    with pytest.raises(TaskError, match="'vectors', got"):
        read(tmp_path / "loans.parquet")


def test_one_row_changes_no_other_row_whatever_it_holds(tmp_path: Path) -> None:
    """Under example-level DP, a row must affect neither the separator nor the decoding of other rows."""
    others = ["1.5;größe;x".encode(), b"2,5;gr\xf6\xdfe;y", b"3;a,b|c;z"]
    (tmp_path / "whole.csv").write_bytes(b"\n".join([b"a;b;c", *others]))
    whole = list(zip(*read(tmp_path / "whole.csv").values(), strict=True))
    draw = random.Random(0)
    for _ in range(50):
        random_cell = bytes(draw.choice(b",.|\t\xff\xc3\xb6 09ax") for _ in range(12))
        (tmp_path / "more.csv").write_bytes(b"\n".join([b"a;b;c", random_cell + b";;.", *others]))
        _added_row, *other_rows = zip(*read(tmp_path / "more.csv").values(), strict=True)
        assert other_rows == whole


@pytest.mark.parametrize(
    ("cell", "value"),
    [
        ("3,14", 3.14),
        ("1,234", 1234),  # a comma before three digits separates thousands
        ("1,234.5", 1234.5),
        ("1.234,5", 1234.5),
        ("0,123", 0.123),  # after a leading 0, it is a decimal comma
        ("12 %", 12),
        ("1e3", 1e3),
    ],
)
def test_numbers_are_read_as_people_write_them(cell: str, value: float) -> None:
    assert cell_to_number(cell) == value


@pytest.mark.parametrize("cell", ["", "n/a", "seven", "inf", "1,2,3"])
def test_non_number_becomes_nan(cell: str) -> None:
    assert math.isnan(cell_to_number(cell))


def test_category_spellings_are_normalised() -> None:
    categories = [cell_to_level(cell) for cell in ("1", "1.0", " True ", "true", "N/A", "A 1")]
    assert categories == ["1", "1", "true", "true", "", "A 1"]


def test_dates_are_read_in_their_agreed_form() -> None:
    assert (
        cell_to_day("2020-02-01", None)
        == cell_to_day("2020-02-01T10:30:00", None)
        == cell_to_day("01.02.2020", "%d.%m.%Y")
    )
    assert math.isnan(cell_to_day("1/2/2020", None)), "a date in another form is unreadable"


def test_identifiers_are_known_by_their_names() -> None:
    identifiers = ["id", "patient_id", "patientId", "Account Number", "phone"]
    others = ["valid", "months", "amount"]
    assert [name for name in identifiers + others if is_identifier_name(name)] == identifiers


def test_a_damaged_parquet_row_group_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.parquet"
    parquet.write_table(pa.table({"x": [1, 2], "y": [3, 4]}), path)
    with path.open("r+b") as file:
        file.write(b"PAR1" + bytes(20))  # keep the signature, and overwrite the start of the first row group
    with pytest.raises(TaskError, match="intact Parquet"):
        read(path)


def test_hidden_copies_of_a_partition_are_not_read(tmp_path: Path) -> None:
    for name in ("_year=1", "._year=1.bak"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "a.csv").write_text("x\n1\n")
    assert list_shards(tmp_path) == [tmp_path / "_year=1/a.csv"]


def test_row_names_beside_one_column_need_a_declared_separator(tmp_path: Path) -> None:
    """The header shows no separator, so "1,5" could be the number 1.5, or the row name 1 and the value 5."""
    path = tmp_path / "a.csv"
    path.write_text("x\n1,5\n")
    with pytest.raises(TaskError, match="`separator`"):
        list(read_raw(Source.of(path, FileFormat(row_names=True)), ["x"]))
    (block,) = read_raw(Source.of(path, FileFormat(row_names=True, separator=",")), ["x"])
    assert block.columns["x"].texts() == ["5"]


@pytest.mark.parametrize(("form", "code", "day"), [("%m.%Y", "01.1900", "01.2020"), ("%Y.%m", "1900.10", "1900.01")])
def test_a_missing_date_code_keeps_its_trailing_zeros(form: str, code: str, day: str, tmp_path: Path) -> None:
    """The code looks like a number, but shortening "1900.10" to "1900.1" would turn October into January."""
    path = tmp_path / "a.csv"
    path.write_text(f"x,y\n{code},0\n{day},1\n")
    source = Source.of(path, FileFormat(date_format=form, missing=(code,)))
    (block,) = read_blocks(source, table_of({"x": {"kind": "date"}}), ["x", "y"])
    assert block["x"].missing.tolist() == [True, False]
