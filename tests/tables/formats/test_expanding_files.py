"""A small file that expands enormously is refused, before it takes much memory or time."""

import gzip
import resource
import subprocess
import sys

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from fedbucket.protocol.errors import LimitExceeded
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.formats.sources import Source, read_raw

ROWS = b"age,died\n" + b"50,0\n60,1\n" * 100


def count_rows(source, name="age"):
    return sum(len(block.columns[name]) for block in read_raw(source, [name], skip_empty=True))


def write_notes(path, rows, length, **options):
    notes = pa.DictionaryArray.from_arrays(np.zeros(rows, np.int32), ["x" * length])
    table = pa.table({"age": np.arange(rows) % 50, "died": np.arange(rows) % 2, "note": notes, "twin": notes})
    parquet.write_table(table, path, store_schema=False, compression="zstd", **options)
    return path


@pytest.mark.parametrize("line", [b"\n", b"\r\n", b",\n", b"age,died\n", b"a,b,c\n"])
def test_lines_that_are_no_rows_are_limited(tmp_path, monkeypatch, line):
    monkeypatch.setattr("fedbucket.tables.formats.delimited.MAX_OTHER_LINES", 50)
    source = Source.of(tmp_path / "rows.csv", FileFormat(skip_malformed=True))
    (tmp_path / "rows.csv").write_bytes(ROWS + line * 50)
    assert count_rows(source) == 200
    (tmp_path / "rows.csv").write_bytes(ROWS + line * 51)
    with pytest.raises(LimitExceeded, match="at most 50 blank lines"):
        count_rows(source)


@pytest.mark.parametrize("content", [b"\n" * 51 + ROWS, b"age\n50\n" + b"\n" * 51], ids=["above", "one column"])
def test_other_blank_lines_are_limited_too(tmp_path, monkeypatch, content):
    monkeypatch.setattr("fedbucket.tables.formats.delimited.MAX_OTHER_LINES", 50)
    (tmp_path / "rows.csv").write_bytes(content)
    with pytest.raises(LimitExceeded, match="at most 50 blank lines"):
        count_rows(tmp_path / "rows.csv")


@pytest.mark.parametrize("use_dictionary", [True, False])
def test_each_text_column_has_its_own_limit(tmp_path, monkeypatch, use_dictionary):
    monkeypatch.setattr("fedbucket.tables.formats.limits.MAX_PARQUET_TEXT", 1_000_000)
    monkeypatch.setattr("fedbucket.tables.formats.limits.MAX_PARQUET_EXPANSION", 1)
    options = {"use_dictionary": use_dictionary, "row_group_size": 300}
    fitting = write_notes(tmp_path / "fitting.parquet", 1000, 450, **options)
    assert len(next(read_raw(fitting, ["note", "twin"])).columns["note"]) == 1000
    large = write_notes(tmp_path / "large.parquet", 1000, 550, **options)
    assert count_rows(large) == 1000
    with pytest.raises(LimitExceeded, match="at most 500,000 bytes of text in 'note'"):
        count_rows(large, "note")
    assert count_rows(write_notes(tmp_path / "short.parquet", 100_000, 90, **options), "note") == 100_000


def cap_resources():
    resource.setrlimit(resource.RLIMIT_DATA, (2**31, 2**31))
    resource.setrlimit(resource.RLIMIT_CPU, (60, 60))


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("file", ["blank.csv.gz", "notes.parquet"])
def test_gigabytes_are_refused_under_a_cap(tmp_path, file):
    (tmp_path / "blank.csv.gz").write_bytes(gzip.compress(ROWS) + gzip.compress(b"\n" * 10**7, 1) * 20)
    write_notes(tmp_path / "notes.parquet", 40_000, 100_000)
    command = [sys.executable, "-m", "fedbucket", "new", "study", "--from", file, "--target", "died"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, preexec_fn=cap_resources)
    assert f"{file}: expected at most" in process.stderr
