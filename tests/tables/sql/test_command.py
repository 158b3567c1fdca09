"""`fedbucket extract` writes only complete results, refuses bad queries and paths, and never shows a password."""

import logging
import os
import signal
from pathlib import Path
from urllib.parse import quote_plus

import pytest
from pyarrow import parquet

from fedbucket.client.data import data_source, find_query_digest
from fedbucket.protocol.errors import FedbucketError
from fedbucket.tables.sql.database import Database
from fedbucket.tables.sql.extract import extract_table
from fedbucket.tables.sql.query import Query, read_query
from tests.support.data.extracts import NUMBERS, cells
from tests.support.servers.databases import postgres
from tests.support.servers.emulators import running
from tests.support.stores.behind import open_with_sdk

ONE = "SELECT 1 AS x"
SMALLEST_INT64 = -(2**63)
# A query that fails only in the last of its 50,000 rows, where abs(SMALLEST_INT64) overflows.
LATE_FAILURE = NUMBERS.format(50_000) + f"SELECT abs({SMALLEST_INT64 + 50_000} - n) AS x FROM numbers"


def list_files():
    """Return the names of the files in the current folder, except the fixtures' database and query."""
    return {path.name for path in Path().rglob("*")} - {"site.db", "cohort.sql"}


def test_late_failure_keeps_only_the_earlier_extract(extract, database):
    extract(database.url, ONE)
    before = Path("cohort.parquet").read_bytes()
    assert "the query failed" in extract(database.url, LATE_FAILURE, status=1).output
    assert Path("cohort.parquet").read_bytes() == before
    assert list_files() == {"cohort.parquet"}


def test_rows_stream_without_early_publication(database, tmp_path):
    existed_after_batch = []
    out = tmp_path / "cohort.parquet"
    with pytest.raises(FedbucketError):
        extract_table(
            Database.from_url(database.url),
            Query(LATE_FAILURE),
            str(out),
            lambda rows: existed_after_batch.append(out.exists()),
        )
    assert len(existed_after_batch) > 5, "batches arrived before the database reached the last row"
    assert not any(existed_after_batch)


def test_long_texts_get_small_batches_and_several_row_groups(sqlite, tmp_path):
    rows_after_batch = []
    # 400 rows of 100,000 characters take 40 MB. A batch holds about 0.5 MB, and a row group about 17 MB.
    query = Query(NUMBERS.format(400) + "SELECT printf('%100000d', n) AS x FROM numbers")
    extract_table(Database.from_url(sqlite.url), query, str(tmp_path / "wide.parquet"), rows_after_batch.append)
    assert len(rows_after_batch) > 50
    assert parquet.read_metadata(tmp_path / "wide.parquet").num_row_groups == 3


def test_sigterm_removes_the_partial_file(extract, sqlite, monkeypatch):
    monkeypatch.setattr(
        "fedbucket.tables.sql.columns.RowConverter.convert", lambda *_: os.kill(os.getpid(), signal.SIGTERM)
    )
    sigint_handler = signal.getsignal(signal.SIGINT)
    sigterm_handler = signal.getsignal(signal.SIGTERM)
    try:
        extract(sqlite.url, ONE, status=130)  # the same status as after Ctrl-C
    finally:
        signal.signal(signal.SIGINT, sigint_handler)
        signal.signal(signal.SIGTERM, sigterm_handler)
    assert list_files() == set()


def test_progress_counts_the_rows(extract, sqlite, monkeypatch):
    monkeypatch.setattr("fedbucket.ui.cli.study.extract._LOG_EVERY", 0)
    done = extract(sqlite.url, NUMBERS.format(1500) + "SELECT n FROM numbers")
    assert "1,500 rows" in done.stderr.splitlines()[-1]


@pytest.mark.lengthy
def test_postgresql_refuses_a_select_with_a_side_effect(extract, postgresql):
    postgresql.execute("CREATE SEQUENCE s")
    assert "read-only transaction" in extract(postgresql.url, "SELECT nextval('s') AS x", status=1).output


@pytest.mark.parametrize("query", ['SELECT "agee" AS x FROM t', """SELECT age FROM t WHERE "agee" <> 'x'"""])
def test_misspelt_quoted_column_is_not_read_as_a_string(extract, database, query):
    database.execute("CREATE TABLE t (age INTEGER); INSERT INTO t VALUES (1)")
    assert "agee" in extract(database.url, query, status=1).output
    assert list_files() == set()


def test_sqlite_still_reads_quotes_in_names_texts_and_comments(extract, sqlite):
    # The two columns are named a"b` and c". SQL quotes a name in brackets, or in double quotes with each " doubled.
    # The query concatenates the first column, the second, the string '"x"', and the second column again.
    sqlite.execute("""CREATE TABLE t ("a""b`", [c"]); INSERT INTO t VALUES ('one', 'two')""")
    extract(sqlite.url, '''SELECT "a""b`" || [c"] /* " */ || '"x"' || "c""" AS "x" FROM t -- "y''')
    assert cells() == ['onetwo"x"two']


@pytest.mark.lengthy
def test_an_error_of_postgresql_points_into_the_query_as_written(extract, postgresql):
    output = extract(postgresql.url, "SELECT agee", status=1).output
    assert "LINE 1: SELECT agee\n               ^" in output


@pytest.mark.lengthy
def test_short_scheme_works_and_names_the_password_variable(extract, postgresql):
    url = postgresql.url.replace("postgresql+psycopg", "postgres")
    assert "no read-only transaction" not in extract(url, ONE).output
    refusal = extract(url, ONE, status=1, env={"FEDBUCKET_DATABASE_PASSWORD": "Hunter2x"}).output
    assert "FEDBUCKET_DATABASE_PASSWORD" in refusal


def test_repeated_column_names_are_refused_by_name(extract, database):
    done = extract(database.url, "SELECT 1 AS person_id, 2 AS age, 3 AS person_id", status=1)
    assert "several columns named 'person_id'" in done.output
    assert list_files() == set()


def test_an_empty_result_is_written_with_its_columns_and_a_warning(extract, database):
    done = extract(database.url, "SELECT 1 AS x, 'a' AS y WHERE 1 = 0")
    assert "no rows" in done.stderr
    assert parquet.read_table("cohort.parquet").to_pydict() == {"x": [], "y": []}


def test_the_query_is_sent_as_written(extract, database):
    extract(database.url, "-- 100% of :them?\nSELECT '%s :name ? %(x)s' AS x; -- the end\n")
    assert cells() == ["%s :name ? %(x)s"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_the_digest_ignores_how_the_query_was_saved(extract, sqlite, encoding):
    extract(sqlite.url, "SELECT\r\n'Zürich' AS x;\r\n".encode(encoding))
    assert cells() == ["Zürich"]
    assert find_query_digest(Path(), "cohort.parquet") == Query("SELECT\n'Zürich' AS x").sha256


@pytest.mark.parametrize(
    ("content", "problem"), [(b"SELECT\n'Z\xfcrich'", "line 2"), (b"-- nothing\n", "none"), (b"S\0E\0", "NUL")]
)
def test_a_file_without_readable_sql_is_refused(tmp_path, content, problem):
    (tmp_path / "q.sql").write_bytes(content)
    with pytest.raises(FedbucketError, match=problem):
        read_query(tmp_path / "q.sql")


def test_only_a_changed_query_gets_a_warning(extract, sqlite):
    extract(sqlite.url, ONE)
    assert not extract(sqlite.url, ONE).stderr
    assert "query has changed" in extract(sqlite.url, "SELECT 2 AS x").stderr


@pytest.mark.parametrize(
    ("text", "keyword"),
    [
        ("SELECT * FROM t LIMIT 100", "LIMIT"),
        ("SELECT * FROM t LIMIT '10'", "LIMIT"),
        ("/* cohort */ ( (SELECT abs(x) FROM t LIMIT 10)) ORDER BY 1", "LIMIT"),
        ("(SELECT (SELECT x FROM m LIMIT 1) FROM t)", None),
        ("select top (10) * from t", "TOP"),
        ("SELECT * FROM t FETCH FIRST ROW ONLY", "FETCH FIRST"),
        ("SELECT * FROM (SELECT * FROM t USING SAMPLE 10)", "USING SAMPLE"),
        ("SELECT * FROM t TABLESAMPLE SYSTEM_ROWS(100)", "TABLESAMPLE"),
        ("SELECT * FROM t TABLESAMPLE BERNOULLI (10)", None),
        ("SELECT sample FROM t USING SAMPLE 10 PERCENT (bernoulli)", None),
        ("SELECT (SELECT x FROM m WHERE m.id = t.id ORDER BY abs(day) LIMIT 1), 'limit 5' FROM t -- limit 3", None),
    ],
)
def test_a_limit_on_the_whole_result_is_found(text, keyword):
    """Under a limit, one row can decide whether another is exported, which differential privacy does not allow for.

    A limit counts only in the outermost query, and a sample counts anywhere. A Bernoulli sample does not count, because
    it draws each row independently.
    """
    assert Query(text).find_row_limit() == keyword


def test_a_query_with_a_limit_is_refused(extract, sqlite):
    assert "without LIMIT" in extract(sqlite.url, f"{ONE} LIMIT 1", status=1).output
    assert list_files() == set()


def test_a_new_extract_is_private_and_goes_into_a_named_folder(extract, sqlite):
    extract(sqlite.url, ONE, "--out", "tables/")
    assert Path("tables/cohort.parquet").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("out", ["site.db", "cohort.sql", "https://host.invalid/cohort.parquet"])
def test_only_a_parquet_file_is_ever_replaced(extract, sqlite, out):
    before = Path("site.db").read_bytes()
    assert "--out" in extract(sqlite.url, ONE, "--out", out, status=2).output
    assert Path("site.db").read_bytes() == before
    assert list_files() == set()


def test_a_missing_sqlite_file_is_not_created(extract):
    assert "no such SQLite file" in extract("sqlite:///typo.db", ONE, status=1).output
    assert list_files() == set()


def test_without_a_terminal_the_missing_variable_is_named(extract):
    assert "FEDBUCKET_DATABASE_URL" in extract(None, ONE, status=1).output


@pytest.mark.lengthy
@pytest.mark.parametrize("cloud", ["gcs", "azure", "s3"])
def test_an_extract_in_a_bucket_is_replaced_only_by_a_complete_one(extract, sqlite, cloud):
    with running(cloud) as bucket:
        open_with_sdk(bucket).make()
        url = f"{bucket}/tables/cohort.parquet"
        extract(sqlite.url, ONE, "--out", url)
        # Twenty rows of 1 MB each, so that the upload has several parts.
        large = NUMBERS.format(20) + "SELECT hex(randomblob(500000)) AS x FROM numbers"
        assert "query has changed" in extract(sqlite.url, large, "--out", f"{bucket}/tables/").stderr
        extract(sqlite.url, LATE_FAILURE, "--out", url, status=1)
        assert list_files() == set()
        assert parquet.read_table(data_source(Path(), url, Path("cache"))).num_rows == 20
        assert find_query_digest(Path(), url) == Query(large).sha256


@pytest.mark.lengthy
def test_password_reaches_no_file_or_log(extract, postgresql, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG)
    password = postgres().password
    url_without_password = postgresql.url.replace(f":{password}", "")
    outputs = [extract(url_without_password, ONE, env={"FEDBUCKET_DATABASE_PASSWORD": password}).output]
    monkeypatch.setattr("fedbucket.ui.cli.study.extract.is_interactive", lambda: True)
    outputs.append(extract(None, ONE, input=f"{url_without_password}\n{password}\n").output)
    outputs.append(extract(None, ONE, input=f"{postgresql.url}\n").output)
    assert password not in "".join(outputs) + caplog.text
    assert password.encode() not in Path("cohort.parquet").read_bytes()


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "url",
    [
        "postgresql+psycopg://analyst:Hunter2x@{server}/postgres",
        "postgresql+psycopg://analyst:Hunter2x@{server}/postgres?sslmode=Hunter2x",
        "postgresql+psycopg://analyst@{server}/postgres?password=Hunter2x&sslmode=Hunter2x",
        "postgresql+psycopg://analyst:Hunter2x@{server}/postgres?connect_timeout=Hunter2x",
        "postgresql+psycopg://analyst:a@Hunter2x@{server}/postgres",
        "postgresql+psycopg://analyst:Hunter2x/postgres",
        "postgresql+nodriver://analyst:Hunter2x@{server}/postgres",
        "postgresql+pg8000://analyst:Hunter2x@{server}/postgres",
        "host=127.0.0.1 password=Hunter2x",
    ],
)
def test_no_error_shows_the_password(extract, url):
    done = extract(url.format(server=f"127.0.0.1:{postgres().port}"), ONE, status=1)
    assert "Hunter2x" not in done.output


@pytest.mark.parametrize("spelling", ["Hunter;}}2x", "Hunter;}2x"])
def test_a_password_inside_an_odbc_string_is_hidden_too(sqlite, spelling):
    """Within braces, ODBC writes "}" as "}}". An error may quote the password in either spelling."""
    options = quote_plus("UID=a;PWD={Hunter;}}2x};")
    database = Database.from_url(f"{sqlite.url}?uri=true&odbc_connect={options}")
    with pytest.raises(FedbucketError) as raised, database.connect():
        raise ValueError(f"bad option {spelling}")
    assert str(raised.value).endswith("bad option ***")
    assert "Hunter" not in repr(database)


@pytest.mark.parametrize("any_database", ["sqlite", "duckdb"], indirect=True)
def test_a_database_file_ignores_the_password_of_another_database(extract, any_database):
    assert "Wrote" in extract(any_database.url, ONE, env={"FEDBUCKET_DATABASE_PASSWORD": "left over"}).output
