"""Large tables: size limits, passes over the file, and progress."""

import io
import random
import tracemalloc
from contextlib import contextmanager
from zlib import crc32

import pyarrow as pa
import pytest
from pyarrow import parquet

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Table, validate
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.formats.progress import report_reading, show_reading, track_reading
from fedbucket.tables.formats.sources import read_raw
from fedbucket.tables.rows.columns import read_split
from fedbucket.tables.rows.encoding import read_rows
from fedbucket.tables.rows.parsing import read_blocks
from fedbucket.tables.schema.sites import Sites
from tests.support.data.workbooks import write_workbook

NUMBER = {"kind": "numeric", "range": [0, 100]}


class Terminal(io.StringIO):
    def isatty(self):
        return True


def make_table(column=NUMBER, version=2):
    columns = {"x": column, "y": {"kind": "category", "levels": ["no", "yes"]}}
    content = {"version": version, "task": "classification", "target": "y", "model": "logistic", "columns": columns}
    return validate(Table, content, "test")


def write_rows(path, cells):
    """Write a CSV or Parquet file with these cells in the column x."""
    if path.suffix == ".parquet":
        parquet.write_table(pa.table({"x": cells, "y": ["no"] * len(cells)}), path)
    else:
        path.write_text("x,y\n" + "".join(f"{cell},no\n" for cell in cells))
    return path


@contextmanager
def traced_memory():
    """Yield a function that returns the peak of allocated memory so far, in bytes."""

    def read_peak():
        _current, peak = tracemalloc.get_traced_memory()
        return peak

    tracemalloc.start()
    try:
        yield read_peak
    finally:
        tracemalloc.stop()


@pytest.fixture
def progress(monkeypatch):
    """A list that collects the reported progress, as fractions. Each pass over a file starts by reporting 0.

    Every file counts as large enough for progress reports, and is read in small blocks.
    """
    monkeypatch.setattr("fedbucket.tables.formats.progress._MIN_REPORTED_BYTES", 1)
    monkeypatch.setattr("fedbucket.tables.formats.delimited._CHUNK_CHARACTERS", 8192)
    monkeypatch.setattr("fedbucket.tables.formats.arrow.BLOCK_ROWS", 1000)
    monkeypatch.setattr("fedbucket.tables.formats.reading._REPORTED_LINES", 1000)
    reported = []
    with report_reading(lambda path, share: reported.append(share)):
        yield reported


@pytest.mark.parametrize(("name", "version"), [("a.csv", 1), ("a.csv", 2), ("a.parquet", 2)])
def test_progress_rises_from_0_to_1(tmp_path, progress, name, version):
    read_split(write_rows(tmp_path / name, ["12.5"] * 8000), make_table(version=version))
    assert progress == sorted(progress)
    assert progress[0] == 0
    assert progress[-1] == 1
    assert len({share for share in progress if 0 < share < 1}) >= 3


def test_progress_covers_all_shards_of_a_folder(tmp_path, progress):
    for name in "abcd":
        write_rows(tmp_path / f"{name}.csv", ["1"] * 10)
    read_split(tmp_path, make_table())
    assert progress == [0, 0.25, 0.5, 0.75, 1, 1]  # both the last shard and the end of the pass report 1


def test_progress_line_needs_a_terminal_and_is_erased_on_error(tmp_path, monkeypatch):
    # The file's name has an escape sequence, which must not reach the terminal. Line 3 has too many cells.
    path = write_rows(tmp_path / "a\x1b[31m.csv", ["1", "2,3,4"])

    def read_to(out):
        with pytest.raises(TaskError, match="line 3"), show_reading(out):
            read_split(path, make_table())
        return out.getvalue()

    assert read_to(Terminal()) == ""  # a small file gets no progress line
    monkeypatch.setattr("fedbucket.tables.formats.progress._MIN_REPORTED_BYTES", 1)
    assert read_to(io.StringIO()) == ""
    _, line, after = read_to(Terminal()).split("\r\x1b[K")  # this sequence erases the current line
    assert line.startswith("reading a")
    assert line.endswith("0 %")
    assert "\x1b" not in line
    assert not after


def test_a_log_gets_a_line_of_progress_every_half_minute(tmp_path):
    out = io.StringIO()
    seconds = 0
    with show_reading(out, lambda: seconds), track_reading(tmp_path / "a.csv", 2**30) as advance:
        for seconds in range(121):  # also advances the clock that `show_reading` was given
            advance(seconds / 120)
    # The start (0 %) and the end (100 %) are never logged.
    assert out.getvalue() == "reading a.csv  25 %\nreading a.csv  50 %\nreading a.csv  75 %\n"


def test_check_reads_a_file_once_if_it_is_written_as_declared(tmp_path, progress):
    fitness = assess(write_rows(tmp_path / "a.csv", [*range(30), 9999]), make_table())
    passes = progress.count(0)
    assert passes == 1
    assert fitness.checked.rows == 31
    assert '"9999"' in fitness.notes[0]  # the same pass found the outlier


@pytest.mark.parametrize("limit", ["MAX_TEXT", "MAX_ROW"])
def test_oversized_file_is_not_retried_in_another_format(tmp_path, progress, monkeypatch, limit):
    monkeypatch.setattr(f"fedbucket.tables.formats.delimited.{limit}", 100)
    path = write_rows(tmp_path / "a.csv", ["1" * 9000])
    with pytest.raises(TaskError, match="at most 100 characters"):
        assess(path, make_table())
    with pytest.raises(TaskError, match="at most 100 characters"):
        Sites([path])
    passes = progress.count(0)
    assert passes == 2  # each of the two calls read the file only once


def test_a_header_beyond_the_limit_of_a_row_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.tables.formats.delimited.MAX_ROW", 100)
    path = tmp_path / "a.csv"
    path.write_text("x,y," + "z" * 200 + "\n1,no,\n")
    with pytest.raises(TaskError, match=r"at most 100 characters.*header"):
        read_split(path, make_table())


def test_a_workbook_is_refused_by_its_unpacked_size(tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.tables.formats.workbooks.MAX_WORKBOOK", 100)
    path = tmp_path / "a.ods"
    write_workbook(path, {"Data": [["x", "y"], [1.0, "no"]]})
    with pytest.raises(TaskError, match="at most 100 bytes"):
        read_split(path, make_table())


@pytest.mark.parametrize("name", ["a.csv", "a.parquet"])
def test_too_many_values_are_refused_before_most_are_parsed(tmp_path, progress, monkeypatch, name):
    monkeypatch.setattr("fedbucket.tables.rows.parsing.MAX_VALUES", 40_000)
    training, held_out = read_split(write_rows(tmp_path / name, ["1"] * 20_000), make_table())
    assert len(training) + len(held_out) == 20_000
    parsed = []
    blocks = read_blocks(write_rows(tmp_path / name, ["1"] * 20_001), make_table(), ["x", "y"])
    with pytest.raises(TaskError, match="at most 40,000 values"):
        parsed.extend(len(block["x"]) for block in blocks)  # keeps the sizes of the blocks before the error
    # With two columns, the limit is 20,000 rows. After an eighth of that, the reader counts all rows of the file,
    # and so refuses it without parsing the rest.
    assert 0 < sum(parsed) <= 2500


@pytest.mark.parametrize("name", ["a.csv", "a.parquet"])
def test_an_oversized_cell_is_missing(tmp_path, name):
    """A cell may have up to 1,000 characters."""
    path = write_rows(tmp_path / name, ["7".zfill(1000), "7".zfill(1001), "7".zfill(500_000)])
    (block,) = read_blocks(path, make_table(), ["x", "y"])
    assert block["x"].missing.tolist() == [False, True, True]
    assert block["x"].values[0] == 7


def test_wide_parquet_rows_are_decoded_in_smaller_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.tables.formats.arrow._PARQUET_BLOCK_BYTES", 10_000)
    long_cells = [str(row).zfill(1000) for row in range(100)]
    path = write_rows(tmp_path / "a.parquet", long_cells)
    sizes = [len(block.columns["x"]) for block in read_raw(path, ["x"])]
    assert max(sizes) <= 10
    assert sum(sizes) == 100
    assert len(list(read_raw(path, ["y"]))) == 1


def test_many_levels_use_bounded_memory(tmp_path):
    table = make_table({"kind": "category", "levels": [f"K{level}" for level in range(10_000)]})
    with traced_memory() as peak:
        inputs = read_rows(write_rows(tmp_path / "few.csv", ["K7"] * 500), table).inputs
        with pytest.raises(TaskError, match=r"at most 250,000,000 encoded values.*10,001 inputs"):
            read_rows(write_rows(tmp_path / "many.csv", ["K7"] * 31_000), table)
        assert peak() < 2 * inputs.nbytes
    assert inputs.sum() == inputs[:, 7].sum() == 500


def test_version_1_holds_out_by_the_shortest_form_of_each_number(tmp_path, monkeypatch):
    monkeypatch.setattr("fedbucket.tables.formats.reading._TRAINING_ROWS", 1)  # read one row per block
    draw = random.Random(0)
    cells = ["", "0", "-0", "0.0001", "0.00001", "1.50", "1.0", "01", "+1", "1.", ".5", "1e3", "9007199254740993"]
    for _ in range(1000):
        value = draw.uniform(-1, 1) * 10 ** draw.randint(-6, 18)
        decimals = draw.randint(0, 18)
        cells.append(f"{value:.{decimals}f}")

    def shortest_form(cell):
        if not cell:
            return ""
        return repr(float(cell)).removesuffix(".0")

    rows = read_rows(write_rows(tmp_path / "a.csv", cells), make_table(version=1))
    # Version 1 holds out a row if the CRC-32 of its cells, joined by NUL, is divisible by 5.
    joined_rows = [f"{shortest_form(cell)}\0no" for cell in cells]
    checksums = [crc32(row.encode()) for row in joined_rows]
    assert rows.held_out.tolist() == [checksum % 5 == 0 for checksum in checksums]
