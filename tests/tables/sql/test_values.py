"""A cell of an extract depends on no other row and not on the host, and reads like the same cell of a CSV file.

An *extract* is the file cohort.parquet, which holds the result of an SQL query. `cells()` returns its column x.
"""

import csv
import json
import time
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from click.testing import CliRunner
from pyarrow import parquet

from fedbucket.local.simulator import Simulator
from fedbucket.protocol.settings import FileFormat, Numeric, read_federation
from fedbucket.tables.formats.sources import read_raw
from fedbucket.tables.rows.parsing import parse_raw
from fedbucket.ui.cli import main
from tests.support.data.extracts import NUMBERS, cells


def parsed(columns, declared=None):
    """Return the extract's column x, parsed with the study's `columns` and the site's `declared` file format."""
    (block,) = read_raw("cohort.parquet", ["x"])
    return parse_raw(columns, block, declared or FileFormat())["x"]


def test_nulls_in_the_first_batches_do_not_decide_a_columns_type(extract, database):
    query = NUMBERS.format(60_000) + "SELECT n, CASE WHEN n > 59998 THEN n + 0.5 END AS x FROM numbers"
    extract(database.url, query)
    assert cells() == [None] * 59_998 + ["59999.5", "60000.5"]
    schema = parquet.read_schema("cohort.parquet")
    for condition in ("n < 10", "n > 59998", "n < 0"):
        extract(database.url, f"{query} WHERE {condition}")
        assert parquet.read_schema("cohort.parquet").equals(schema)


def test_mixed_sqlite_values_are_converted_independently(extract, sqlite):
    expected = {"7": "7", "2.5": "2.5", "'007'": "007", "9007199254740993": "9007199254740993", "x'00ff'": "00ff"}
    expected |= {"NULL": None, "'n/a'": "n/a", "1e300": "1e+300", "3.0": "3", "'2024-03-04'": "2024-03-04"}
    values = ", ".join(f"({literal})" for literal in expected)
    sqlite.execute(f"CREATE TABLE t (x); INSERT INTO t VALUES {values}")
    extract(sqlite.url, "SELECT x FROM t")
    assert cells() == list(expected.values())
    for row, text in enumerate(expected.values(), start=1):
        extract(sqlite.url, f"SELECT x FROM t WHERE rowid = {row}")
        assert cells() == [text]


@pytest.mark.parametrize("kind", ["BIGINT", "NUMERIC(21, 2)", "NUMERIC"])
def test_large_identifiers_stay_distinct_beside_a_null(extract, database, kind):
    large = 2**62  # a float cannot tell this number from the next integer
    identifiers = [str(number) for number in (large, large + 1, -large, -large - 1)]
    values = ", ".join(f"({identifier})" for identifier in identifiers)
    database.execute(f"CREATE TABLE t (x {kind}); INSERT INTO t VALUES (NULL), {values}")
    extract(database.url, "SELECT x FROM t")
    assert parsed({}).keys == ["", *identifiers]  # a column outside the schema is an identifier


@pytest.mark.parametrize("kind", ["NUMERIC", "NUMERIC(8, 3)", "DOUBLE PRECISION", "REAL"])
def test_a_number_reads_the_same_under_a_declared_decimal_comma(extract, database, kind):
    database.execute(f"CREATE TABLE t (x {kind}); INSERT INTO t VALUES (1.234), (1000), (-0.1), (2.500)")
    extract(database.url, "SELECT x FROM t")
    for declared in (FileFormat(), FileFormat(decimal=",")):
        assert parsed({"x": Numeric(kind="numeric")}, declared).values.tolist() == [1.234, 1000, -0.1, 2.5]


POSTGRESQL_VALUES = [
    ("true", pa.bool_(), True),
    ("32767::smallint", pa.int64(), 32767),
    ("9007199254740993", pa.int64(), 2**53 + 1),
    ("0.1::float8 + 0.2::float8", pa.float64(), 0.1 + 0.2),
    ("12.5::numeric(6, 2)", pa.decimal128(6, 2), Decimal("12.50")),
    ("'NaN'::numeric(6, 2)", pa.decimal128(6, 2), None),
    ("1e40::numeric + 0.25", pa.string(), f"1{'0' * 40}.25"),
    ("0.0000001::numeric", pa.string(), "0.0000001"),
    ("DATE '0001-02-03'", pa.date32(), date(1, 2, 3)),
    ("TIMESTAMP '2024-03-31 02:30:00.25'", pa.timestamp("us"), datetime(2024, 3, 31, 2, 30, 0, 250000)),
    ("TIMESTAMPTZ '2024-03-04 23:30-05'", pa.timestamp("us", "UTC"), datetime(2024, 3, 5, 4, 30, tzinfo=UTC)),
    ("TIMESTAMPTZ '2024-03-04 13:30+00'::date", pa.date32(), date(2024, 3, 4)),
    ("DATE '2024-03-04'::text", pa.string(), "2024-03-04"),
    ("TIME '23:30'", pa.string(), "23:30:00"),
    ("TIMETZ '23:30+02'", pa.string(), "23:30:00+02:00"),
    ("INTERVAL '1 day 12 hours'", pa.string(), "1.5"),  # in days
    ("'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'::uuid", pa.string(), "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
    ("'\\x00ff'::bytea", pa.string(), "00ff"),
    ("ARRAY[1.5, NULL]", pa.string(), '["1.5", null]'),
    ("'Zürich 100% :name ?'", pa.string(), "Zürich 100% :name ?"),
]


@pytest.mark.lengthy
@pytest.mark.parametrize("zone", ["UTC", "Pacific/Kiritimati"])
def test_postgresql_types_ignore_server_and_host_settings(extract, postgresql, zone, monkeypatch):
    unusual = (f"TimeZone = '{zone}'", "DateStyle = 'German'", "IntervalStyle = 'iso_8601'", "extra_float_digits = 0")
    for setting in unusual:
        postgresql.execute(f"ALTER DATABASE {postgresql.name} SET {setting}")
    columns = [f"{expression} AS c{index}" for index, (expression, _, _) in enumerate(POSTGRESQL_VALUES)]
    query = "SELECT " + ", ".join(columns)
    with monkeypatch.context() as host:
        host.setenv("TZ", zone)
        host.setenv("PGTZ", zone)
        time.tzset()
        extract(postgresql.url, query)
    time.tzset()  # returns to the original time zone
    table = parquet.read_table("cohort.parquet")
    written = [(column.type, column[0].as_py()) for column in table.columns]
    assert written == [(kind, value) for _, kind, value in POSTGRESQL_VALUES]


def draw_patients(rows):
    """Yield two rows per patient. The IDs are so large that converting them to floats would merge patients."""
    random = np.random.default_rng(1)
    for number in range(rows):
        dose = round(random.uniform(1, 9), 3)
        smokes = bool(random.random() < 0.4)
        day = date(2020, 1, 1) + timedelta(int(random.integers(1000)))
        weight = None if number < 40 else round(random.normal(75, 9), 1)
        smoking_effect = 1 if smokes else 0
        log_odds = dose - 5 + smoking_effect
        relapse = "yes" if random.logistic() < log_odds else "no"
        patient_id = -(2**62) - number // 2
        yield patient_id, dose, weight, smokes, str(day), f"{day} 23:30:00", f"{day} 23:30:00+00", relapse


@pytest.mark.lengthy
def test_extract_and_csv_give_the_same_study(extract, database, monkeypatch):
    monkeypatch.setattr("fedbucket.local.run.Pool", Simulator)  # runs the clients in this process
    monkeypatch.setattr("fedbucket.local.progress.log_above_progress_line", lambda: None)
    kinds = {"patient_id": "BIGINT", "dose": "NUMERIC(6, 3)", "weight": "DOUBLE PRECISION", "smokes": "BOOLEAN"}
    kinds |= {"seen": "DATE", "arrived": "TIMESTAMP", "recorded": "TIMESTAMPTZ", "relapse": "TEXT"}
    rows = list(draw_patients(600))
    values = ", ".join(map(repr, rows)).replace("None", "NULL")
    columns = ", ".join(f"{name} {kind}" for name, kind in kinds.items())
    database.execute(f"CREATE TABLE t ({columns}); INSERT INTO t VALUES {values}")
    extract(database.url, "SELECT * FROM t", "--out", "extract/site.parquet")
    if database.dialect == "sqlite":  # it stores booleans as 0 and 1
        for index, row in enumerate(rows):
            rows[index] = [int(cell) if isinstance(cell, bool) else cell for cell in row]
    Path("csv").mkdir()
    with Path("csv/site.csv").open("w", newline="") as file:
        header = list(kinds)
        csv.writer(file).writerows([header, *rows])

    def fit(table):
        with monkeypatch.context() as inside:
            inside.chdir(table.parent)
            new = ["new", "study", "--no-privacy", "--person", "patient_id", "--from", table.name]
            for words in (new, ["run", "study/federation.toml"]):
                done = CliRunner().invoke(main, words)
                assert done.exit_code == 0, done.output
        models = sorted((table.parent / "runs/study").rglob("public/*/*.safetensors"))
        return read_federation(table.parent / "study/federation.toml"), models[-1].read_bytes()

    settings, model = fit(Path("extract/site.parquet"))
    from_csv, csv_model = fit(Path("csv/site.csv"))
    assert settings.table.person == "patient_id"
    assert json.loads(settings.to_bytes()) == json.loads(from_csv.to_bytes())
    assert model == csv_model
