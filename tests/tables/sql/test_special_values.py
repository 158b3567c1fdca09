"""A database's special values, limits and time zone never silently give a wrong table."""

import os
import subprocess
import sys
from datetime import date
from pathlib import Path

import pytest
from pyarrow import parquet

from tests.support.data.extracts import NUMBERS, cells

pytestmark = pytest.mark.lengthy
both_drivers = pytest.mark.parametrize("any_database", ["postgresql", "psycopg2"], indirect=True)


def list_value_warnings(done):
    """Return a command's warnings, except those about the account's permissions."""
    return [line for line in done.stderr.splitlines() if "this account may" not in line]


def first_row():
    return list(parquet.read_table("cohort.parquet").to_pylist()[0].values())


@pytest.mark.parametrize("any_database", ["postgresql", "psycopg2", "duckdb"], indirect=True)
def test_infinite_dates_become_missing_with_a_warning(extract, any_database):
    for kind in ("date", "timestamp", "timestamptz"):
        values = "(VALUES ('infinity'), ('-infinity'), (NULL), ('2024-03-04')) AS v(x)"
        done = extract(any_database.url, f"SELECT x::{kind} AS ended FROM {values}")
        *missing, finite = cells("ended")
        assert missing == [None, None, None]
        assert str(finite).startswith("2024-03-04")
        assert "column 'ended': 2 of 4" in done.stderr


@pytest.mark.parametrize("any_database", ["postgresql", "psycopg2", "duckdb"], indirect=True)
def test_an_interval_that_may_have_years_gets_a_warning(extract, any_database):
    now = "TIMESTAMP '2024-03-04'"
    born = "TIMESTAMP '1959-03-04'"
    columns = f"age({now}, {born}) AS lived, INTERVAL '29 days' AS stay, {now}::date - {born}::date AS days"
    done = extract(any_database.url, f"SELECT {columns}")
    (warning,) = list_value_warnings(done)
    _prefix, subject, *_ = warning.split(":")
    assert subject == " column 'lived'"
    # The interval is 65 years, counted as 360 days each with DuckDB and 365 with PostgreSQL. In fact, 23,742 days pass.
    days_per_year = 360 if "duckdb" in any_database.url else 365
    assert int(cells("lived")[0]) == 65 * days_per_year
    assert int(cells("days")[0]) == 23742


@both_drivers
def test_error_names_the_column_of_an_out_of_range_date(extract, any_database):
    for value in ("DATE '20240-03-04'", "TIMESTAMP '0044-03-15 BC'", "TIMESTAMPTZ '20240-03-04'"):
        assert "column 'born'" in extract(any_database.url, f"SELECT 1 AS id, {value} AS born", status=1).output


@both_drivers
def test_both_drivers_of_postgresql_give_the_same_unusual_values(extract, any_database):
    # Each SQL literal, with its extracted value. An interval becomes a number of days.
    expected = {"TIME '24:00'": "24:00:00", "INTERVAL '24 hours'": "1", "B'1'": "1", "B'0101'": "0101"}
    expected |= {"DATE '9999-12-31'": date.max, "'NaN'::float8": None, "'Infinity'::numeric": "inf"}
    columns = ", ".join(f"{literal} AS c{index}" for index, literal in enumerate(expected))
    extract(any_database.url, f"SELECT {columns}")
    assert first_row() == list(expected.values())


def test_error_names_the_column_of_invalid_unicode(extract, sqlite):
    assert "column 'town'" in extract(sqlite.url, "SELECT CAST(x'5afc' AS TEXT) AS town", status=1).output


def test_bits_are_numbers_and_zero_dates_are_missing(extract, mariadb):
    mariadb.execute(
        "CREATE TABLE t (smokes BIT, flags BIT(12), born DATE, seen DATETIME, died DATE, note TEXT, raw BLOB);"
        "INSERT INTO t VALUES (1, 272, '1980-00-00', '0000-00-00', '2024-03-04', '0000-00-00', x'10')"
    )
    done = extract(mariadb.url, "SELECT * FROM t")
    # The zero date in the TEXT column stays as it is, and the BLOB is written in hexadecimal.
    assert first_row() == ["1", "272", None, None, "2024-03-04", "0000-00-00", "10"]
    quoted_columns = []
    for warning in list_value_warnings(done):
        _prefix, column, *_ = warning.split("'")
        quoted_columns.append(column)
    assert quoted_columns == ["born", "seen"]


@pytest.mark.parametrize("expression", ["MAX(b)", "COALESCE(b, b)", "IFNULL(b, 0)", "(SELECT b FROM t)", "IF(1, b, b)"])
@pytest.mark.parametrize(("width", "value"), [(1, 1), (8, 49), (12, 272)])
@pytest.mark.sampled
def test_an_expression_of_bits_is_the_same_number(extract, mariadb, expression, width, value):
    """MariaDB may send these values as digits. Those cannot be mistaken for binary, which would exceed the width."""
    mariadb.execute(f"CREATE TABLE t (b BIT({width})); INSERT INTO t VALUES ({value})")
    extract(mariadb.url, f"SELECT {expression} AS x FROM t")
    assert cells() == [str(value)]


def test_error_names_the_column_of_ambiguous_bits(extract, mariadb):
    """MariaDB sends stored bits in binary, but computed bits as digits. So b"1" is 1, or its ASCII code 49."""
    mariadb.execute("CREATE TABLE t (b BIT(8)); INSERT INTO t VALUES (1)")
    assert "column 'x'" in extract(mariadb.url, "SELECT MAX(b) AS x FROM t", status=1).output
    extract(mariadb.url, "SELECT CAST(MAX(b) AS UNSIGNED) AS x FROM t")
    assert cells() == ["1"]


@pytest.mark.parametrize("scheme", ["mysql", "mariadb"])
def test_the_servers_limits_and_time_zone_change_nothing(extract, mariadb, scheme):
    mariadb.execute("SET GLOBAL sql_select_limit = 10, GLOBAL group_concat_max_len = 4, GLOBAL time_zone = '+09:00'")
    query = "SELECT (SELECT GROUP_CONCAT(seq) FROM seq_1_to_4) AS x, FROM_UNIXTIME(60) AS t FROM seq_1_to_50"
    try:
        extract(mariadb.url.replace("mysql+", f"{scheme}+"), query)
    finally:
        for name in ("sql_select_limit", "group_concat_max_len", "time_zone"):
            mariadb.execute(f"SET GLOBAL {name} = DEFAULT")
    assert len(cells()) == 50
    assert first_row() == ["1,2,3,4", "1970-01-01 00:01:00"]


def test_a_result_that_the_server_cut_short_is_not_published(extract, mariadb):
    query = NUMBERS.format(3000) + "SELECT n AS x FROM numbers"
    assert "max_recursive_iterations" in extract(mariadb.url, query, status=1).output
    assert not Path("cohort.parquet").exists()
    extract(f"{mariadb.url}?init_command=SET+max_recursive_iterations=5000", query)
    assert len(cells()) == 3000


@pytest.mark.parametrize(("rows", "lines"), [(100, 1), (70_000, 2)])
def test_server_warnings_are_shown_once_and_overflow_is_noted(extract, mariadb, rows, lines):
    """Each row causes a warning, and the server keeps at most 65,535. A second line reports that this limit was hit."""
    done = extract(mariadb.url, f"SELECT CAST(CONCAT('<', seq) AS DOUBLE) AS x FROM seq_1_to_{rows}")
    assert "'<1'" in done.stderr
    assert len(list_value_warnings(done)) == lines


@pytest.mark.parametrize("any_database", ["duckdb"], indirect=True)
def test_duckdbs_values_do_not_depend_on_the_hosts_time_zone(any_database, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # In Kiritimati (UTC+14), this instant already falls on 5 March.
    instant = "TIMESTAMPTZ '2024-03-04 13:30:00+00'"
    Path("cohort.sql").write_text(f"SELECT {instant}, {instant}::date, '101'::bit, 0.1::float, [1, 2]::int[2]")
    host = {"TZ": "Pacific/Kiritimati", "FEDBUCKET_DATABASE_URL": any_database.url}  # DuckDB reads TZ once per process
    subprocess.run([sys.executable, "-m", "fedbucket", "extract", "cohort.sql"], env=os.environ | host, check=True)
    assert first_row() == ["2024-03-04 13:30:00+00:00", "2024-03-04", "101", "0.1", "[1, 2]"]


def test_a_missing_duckdb_file_is_not_created(extract):
    extract("duckdb:///typo.duckdb", "SELECT 1", status=1)
    assert not Path("typo.duckdb").exists()
    extract("duckdb:///:memory:", "SELECT 1 AS x")
    assert cells() == ["1"]
