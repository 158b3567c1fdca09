"""Databases for tests: SQLite and DuckDB files, and a PostgreSQL and a MariaDB server per process."""

import atexit
import sqlite3
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import duckdb
import pytest

from emulation.postgresql import Postgres, find_programs, running_postgres
from tests.support.servers.mariadb import MariaDb, find_mariadb, running_mariadb

_running = ExitStack()
atexit.register(_running.close)


@cache
def postgres() -> Postgres:
    """Start the server on first use."""
    programs = find_programs()
    if programs is None:
        pytest.skip("PostgreSQL is not installed: `make tools`")
    return _running.enter_context(running_postgres(programs))


@cache
def mariadb() -> MariaDb:
    """Start the server on first use."""
    program = find_mariadb()
    if program is None:
        pytest.skip("MariaDB is not installed: `apt install mariadb-server-core mariadb-client-core`")
    return _running.enter_context(running_mariadb(program))


# The dialects that need a server. "psycopg2" is PostgreSQL through its older driver.
SERVERS = {"postgresql": postgres, "psycopg2": postgres, "mariadb": mariadb}


@dataclass(frozen=True)
class ScratchDatabase:
    """A database for one test. `name` is the path of its file, or its name on the server."""

    dialect: str
    name: str

    @classmethod
    def create(cls, dialect: str, path: Path) -> "ScratchDatabase":
        if dialect in SERVERS:
            return cls(dialect, SERVERS[dialect]().create_database())
        if dialect == "duckdb":
            duckdb.connect(path).close()
        path.touch()  # for SQLite, an empty file is a valid database
        return cls(dialect, str(path))

    @property
    def url(self) -> str:
        if self.dialect not in SERVERS:
            return f"{self.dialect}:///{self.name}"
        url = SERVERS[self.dialect]().url(self.name)
        if self.dialect == "psycopg2":
            return url.replace("+psycopg", "+psycopg2")
        return url

    def execute(self, script: str) -> None:
        if self.dialect == "mariadb":
            mariadb().execute(script, self.name)
        elif self.dialect in SERVERS:  # PostgreSQL, with either driver
            with postgres().connect(self.name) as connection:
                connection.execute(script)
        elif self.dialect == "duckdb":
            with duckdb.connect(self.name) as connection:
                connection.execute(script)
        else:
            with closing(sqlite3.connect(self.name)) as connection:
                connection.executescript(script)


DIALECTS = ["sqlite", pytest.param("postgresql", marks=pytest.mark.lengthy)]
ALL_DIALECTS = ["sqlite", *(pytest.param(name, marks=pytest.mark.lengthy) for name in (*SERVERS, "duckdb"))]
