"""`extract` never writes, even if its account may. Both the statement check and the connection prevent it.

The fixture `extract` runs the command, and `cells()` returns the column x of the file that it wrote.
"""

from contextlib import suppress
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine, make_url

from fedbucket.protocol.errors import FedbucketError
from fedbucket.tables.sql.database import Database
from fedbucket.tables.sql.session import read_only_session
from fedbucket.tables.sql.statements import require_one_query
from tests.support.data.extracts import cells

TABLE = "CREATE TABLE t (x TEXT); INSERT INTO t VALUES ('kept')"
WRITES = ["DELETE FROM t", "TRUNCATE TABLE t", "DROP TABLE t", "CREATE OR REPLACE TABLE t (x TEXT)"]
# Texts that must be refused: several statements, hidden writes, calls with side effects, and an unclosed string.
SCRIPTS = [
    "SELECT * FROM t;\nCOMMIT;\nDELETE FROM t",
    "SELECT 1; SELECT 2",
    "/* SELECT */ delete from t returning x",
    "WITH gone AS (DELETE FROM t RETURNING x) SELECT * FROM gone",
    "WITH a AS MATERIALIZED (WITH b AS (SELECT 1) UPDATE t SET x = '' RETURNING x) SELECT * FROM a",
    "WITH a(n) AS (SELECT 1), b AS (SELECT 2) DELETE FROM t",
    "WITH a AS (SELECT 'new') INSERT INTO t SELECT * FROM a",
    "EXPLAIN ANALYZE DELETE FROM t",
    "CALL refresh()",
    "WITH a AS (COPY t TO 'copy.csv') SELECT x FROM t",
    "WITH a AS (SELECT 1), b(n) AS NOT MATERIALIZED ((COPY t TO 'copy.csv')) SELECT x FROM t",
    "SELECT * FROM (WITH a AS (CHECKPOINT) SELECT 1) AS b",
    "WITH a AS (SELECT 1) COPY a TO 'copy.csv'",
    "SELECT pg_catalog.set_config /**/ ('transaction_read_only', NULL, true)",
    'SELECT * FROM "enable_logging"()',
    "SELECT 'open",
]
# Harmless queries that only resemble writes or scripts. Each must be accepted.
QUERIES = [
    "WITH copy AS (SELECT x FROM t) SELECT x, count(*) OVER w AS set_config FROM copy WINDOW w AS (PARTITION BY x)",
    "WITH RECURSIVE a(n) AS (SELECT 1), query(x) AS (SELECT x FROM t) SELECT x, 'set_config()' AS y FROM query",
    "-- it's; DROP TABLE t\nSELECT x /* ; DELETE */ FROM t WHERE x <> 'it''s; INTO'; -- done",
    "WITH merge AS (SELECT x FROM t) SELECT REPLACE(x, ';', '') AS x FROM merge",
    'SELECT x, 1 AS "delete;", 2 AS "into" FROM t UNION SELECT x, 1, 2 FROM t',
]
POSTGRESQL_QUERIES = [
    r"SELECT x, $a$'; DROP$a$ AS a, $$;$$ AS b, E'\';' AS c, 'C:\' AS d /* /* */ ; */ FROM t",
    "SELECT x, update, (delete), 1 AS into, '{}'::jsonb #> '{a}' FROM t, (VALUES (1, 2)) AS v(update, delete)",
    "WITH a(update) AS (TABLE t) (SELECT update AS x, update FROM a) ORDER BY update",
    "(TABLE t)",
    "WITH RECURSIVE a(x) AS (TABLE t UNION ALL SELECT x FROM a WHERE false) CYCLE x SET c USING p SELECT x FROM a",
    "WITH a AS (TABLE t) SELECT x FROM a, json_to_record('{}') AS (n int)",
]
QUERIES_BY_DIALECT = {
    "postgresql": POSTGRESQL_QUERIES,
    "psycopg2": POSTGRESQL_QUERIES,
    "mariadb": ["SELECT x, 'it\\'s; /*!' AS `a;`, INSERT(x, 1, 1, '') AS b, 1--1 AS c # it's; DROP\nFROM t"],
    "sqlite": ["SELECT x, 'C:\\' AS [a;b] /* /* */ FROM t"],
    "duckdb": [
        "FROM t",
        "SELECT * REPLACE (x AS x) FROM t",
        "UNPIVOT t ON x INTO NAME n VALUE x",
        "WITH a AS (DESCRIBE t), b AS (FROM t) FROM b",
        "FROM query('SELECT x FROM t WHERE x <> ''a''')",
    ],
}


def test_anything_but_one_query_is_refused_before_it_is_sent(extract, any_database):
    any_database.execute(TABLE)
    for text in WRITES + SCRIPTS:
        assert "not sent" in extract(any_database.url, text, status=1).output, text
    extract(any_database.url, "SELECT x FROM t")
    assert cells() == ["kept"]


def test_valid_queries_keep_working(extract, any_database):
    any_database.execute(TABLE)
    for text in QUERIES + QUERIES_BY_DIALECT[any_database.dialect]:
        # There must be no advice to use a read-only account, which appears if a read-only transaction cannot be opened.
        assert "read-only" not in extract(any_database.url, text).stderr
        assert cells() == ["kept"], text


@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_the_connection_stays_read_only_after_its_transaction(extract, any_database, ending):
    any_database.execute(TABLE)
    for statement in WRITES:
        with suppress(FedbucketError), Database.from_url(any_database.url).connect() as connection:
            end_transaction = getattr(connection, ending)
            end_transaction()
            connection.exec_driver_sql(statement)
            pytest.fail(f"{statement} was executed")
    extract(any_database.url, "SELECT x FROM t")
    assert cells() == ["kept"]


@pytest.mark.lengthy
def test_a_function_cannot_write_to_a_table_without_transactions(extract, mariadb):
    mariadb.execute(f"{TABLE}; ALTER TABLE t ENGINE = MyISAM")
    mariadb.execute("CREATE FUNCTION tidy() RETURNS INT BEGIN DELETE FROM t; RETURN 1; END")
    assert "READ ONLY" in extract(mariadb.url, "SELECT tidy()", status=1).output


@pytest.mark.lengthy
def test_a_pooled_connection_is_handed_back_as_it_was(postgresql):
    with create_engine(postgresql.url, poolclass=NullPool).connect() as connection:
        with read_only_session(connection):
            assert connection.exec_driver_sql("SHOW transaction_read_only").scalar() == "on"
        connection.rollback()
        assert connection.exec_driver_sql("SHOW transaction_read_only").scalar() == "off"


@pytest.mark.lengthy
def test_quotes_are_read_as_the_session_reads_them(extract, mariadb, postgresql):
    extract(f"{mariadb.url}?sql_mode=NO_BACKSLASH_ESCAPES", r"SELECT 'C:\' AS x")
    assert cells() == ["C:\\"]
    extract(f"{mariadb.url}?sql_mode=ANSI", r'SELECT 1 AS "x\"')
    assert cells("x\\") == ["1"]
    postgresql.execute(f"ALTER DATABASE {postgresql.name} SET standard_conforming_strings = off")
    assert "second statement" in extract(postgresql.url, r"SELECT 'it\'s'; COMMIT -- that's all", status=1).output


@pytest.mark.parametrize(
    ("backend", "text", "problem"),
    [
        ("postgresql", "SELECT 'a\nb';\n\ncommit", "line 4 .*COMMIT"),
        ("postgresql", "SELECT begin show, x INTO copied FROM t", "INTO"),
        ("mysql", "SELECT x FROM t INTO OUTFILE 'x.csv'", "INTO"),
        ("mysql", "SELECT 1.0INTO OUTFILE 'x.csv'", "INTO"),
        ("mysql", "SELECT 1. INTO OUTFILE 'x.csv'", "INTO"),
        ("mariadb", "SELECT x FROM t\n/*M! INTO OUTFILE 'x.csv' */", "line 2 .*executes"),
        ("mysql", "SELECT .1INTO OUTFILE 'x.csv'", "INTO"),
        ("mysql", "SELECT 1.e1INTO DUMPFILE 'x.csv'", "INTO"),
        ("mysql", r"SELECT \NINTO OUTFILE 'x.csv'", "INTO"),
        ("postgresql", r"""SELECT U&"set\005fconfig"('a', 'b', true)""", "CONFIG"),
        ("duckdb", "FROM query('FROM enable_logging()')", "ENABLE_LOGGING"),
        ("duckdb", "FROM query('FROM enable_' || 'logging()')", "plain string"),
        ("duckdb", "FROM (SUMMARIZE WITH a AS (COPY t TO 'x.csv') FROM t)", "COPY"),
        ("duckdb", "WITH a AS\u200b(COPY t TO 'x.csv') FROM t", "COPY"),
        ("duckdb", "FROM enable_logging\ufeff()", "ENABLE_LOGGING"),
        ("mysql", "# nothing", "none"),
        ("sqlite", "VACUUM INTO 'copy.db'", "VACUUM"),
        ("duckdb", "COPY t TO 'x.csv'", "COPY"),
        ("mssql", "SELECT x FROM t\nDELETE t\nCOMMIT", "line 2 .*DELETE"),
        ("mssql", "SELECT x FROM t\nSELECT y FROM t", "second statement"),
        ("db2", "SELECT x FROM OLD TABLE (DELETE FROM t)", "DELETE"),
    ],
)
def test_a_refusal_names_what_it_found(backend, text, problem):
    with pytest.raises(FedbucketError, match=problem):
        require_one_query(text, backend, quoting={})


@pytest.mark.parametrize(
    ("backend", "text"),
    [
        ("mssql", ";WITH a AS (SELECT [drop] FROM t WITH (NOLOCK)) SELECT * FROM a INNER MERGE JOIN b ON 1 = 1"),
        ("mssql", "SELECT N';' UNION ALL SELECT 'b'"),
        ("oracle", "SELECT /*+ PARALLEL(4) */ x FROM t START WITH x = 1 CONNECT BY PRIOR x = REPLACE(y, ';')"),
        ("bigquery", "SELECT * REPLACE (1 AS x) FROM `a.b.c`"),
    ],
)
def test_other_dialects_allow_only_a_single_query(backend, text):
    require_one_query(text, backend, quoting={})
    with pytest.raises(FedbucketError, match="second statement"):
        require_one_query(f"{text}; DROP TABLE t", backend, quoting={})


@pytest.mark.lengthy
def test_duckdb_reads_other_files_and_spills_only_into_scratch(extract, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDBUCKET_SCRATCH", str(tmp_path / "site's"))
    Path("visits.csv").write_text("age\n40\n")
    extract("duckdb:///:memory:", "SELECT current_setting('temp_directory') AS x FROM 'visits.csv'")
    (spill_folder,) = map(Path, cells())
    assert spill_folder.is_relative_to(tmp_path / "site's")
    assert not spill_folder.exists()


def list_account_warnings(extract, database, **account):
    """Return the key phrases of the warnings about an account. The default account is the administrator's."""
    url = make_url(database.url).set(**account).render_as_string(hide_password=False)
    warnings = extract(url, "SELECT x FROM t").stderr
    return [words for words in ("change the database", "create files", "not be checked") if words in warnings]


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("server", "grant", "expected"),
    [
        ("postgresql", "SELECT ON t", []),
        ("postgresql", "UPDATE (x) ON t", ["change the database"]),
        ("postgresql", "pg_write_server_files", ["create files"]),
        ("mariadb", "SHOW VIEW ON t", []),
        ("mariadb", "UPDATE (x) ON t", ["change the database"]),
        ("mariadb", "TRIGGER ON t", ["change the database"]),
        ("mariadb", "CREATE VIEW ON t", ["change the database"]),
        ("mariadb", "FILE ON *.*", ["create files"]),
    ],
)
def test_an_account_that_may_do_more_than_read_gets_a_warning(extract, request, server, grant, expected):
    database = request.getfixturevalue(server)
    user = f"{database.name}_user"
    password_keyword = "PASSWORD" if server == "postgresql" else "IDENTIFIED BY"
    database.execute(f"{TABLE}; CREATE USER {user} {password_keyword} 'made-up'")
    database.execute(f"GRANT SELECT ON t TO {user}; GRANT {grant} TO {user}")
    assert list_account_warnings(extract, database, username=user, password="made-up") == expected
    assert list_account_warnings(extract, database) == ["change the database", "create files"]
