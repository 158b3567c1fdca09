from pathlib import Path

import pytest
from click.testing import CliRunner

from fedbucket.ui.cli import main
from tests.support.servers.databases import ALL_DIALECTS, DIALECTS, ScratchDatabase


@pytest.fixture(params=DIALECTS)
def database(request, tmp_path):
    """A scratch database in SQLite or PostgreSQL."""
    return ScratchDatabase.create(request.param, tmp_path / "site.db")


@pytest.fixture(params=ALL_DIALECTS)
def any_database(request, tmp_path):
    """A scratch database in each of the tested systems, not only SQLite and PostgreSQL."""
    return ScratchDatabase.create(request.param, tmp_path / "site.db")


@pytest.fixture
def mariadb(tmp_path):
    return ScratchDatabase.create("mariadb", tmp_path)


@pytest.fixture
def sqlite(tmp_path):
    return ScratchDatabase.create("sqlite", tmp_path / "site.db")


@pytest.fixture
def postgresql(tmp_path):
    return ScratchDatabase.create("postgresql", tmp_path)


@pytest.fixture
def extract(tmp_path, monkeypatch):
    """Run `fedbucket extract` on a query, which writes cohort.parquet by default."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDBUCKET_DATABASE_PASSWORD", raising=False)

    def run(url, query, *options, status=0, **arguments):
        if not isinstance(query, bytes):
            query = query.encode()
        Path("cohort.sql").write_bytes(query)
        environment = {"FEDBUCKET_DATABASE_URL": url, **arguments.pop("env", {})}
        invocation = CliRunner().invoke(main, ["extract", "cohort.sql", *options], env=environment, **arguments)
        assert invocation.exit_code == status, f"{invocation.output}\n{invocation.exception!r}"
        assert invocation.exception is None or isinstance(invocation.exception, SystemExit), repr(invocation.exception)
        return invocation

    return run
