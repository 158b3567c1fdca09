"""Compare `fedbucket extract` with `pandas.read_sql` and `to_parquet`: `python -m benchmarks.tables.extract`.

Both tools read the same table of ten columns from a local PostgreSQL server, through SQLAlchemy and psycopg. The tools
alternate, and each run has a new process. Times include imports, and the fastest run is reported.
"""

import os
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click

from emulation.postgresql import Postgres, find_programs, running_postgres

_TABLE = """
CREATE UNLOGGED TABLE visits AS SELECT
    n::bigint * 7919 AS person_id,
    (18 + n % 70)::integer AS age,
    (ARRAY['female', 'male'])[1 + n % 2] AS sex,
    'I' || (10 + n % 89) AS diagnosis,
    DATE '2015-01-01' + n % 3000 AS admitted,
    TIMESTAMPTZ '2015-01-01 00:00+00' + n * INTERVAL '17 seconds' AS recorded,
    CASE WHEN n % 50 > 0 THEN 0.5 + random() END AS creatinine,
    50 + 60 * random() AS weight,
    (20000 * random())::numeric(10, 2) AS cost,
    random() < 0.2 AS readmitted
FROM generate_series(1, {rows}) AS n
"""
_PANDAS = """
import os, pandas, sqlalchemy
engine = sqlalchemy.create_engine(os.environ["FEDBUCKET_DATABASE_URL"])
pandas.read_sql(open({query!r}).read(), engine).to_parquet({out!r})
"""


class Usage(NamedTuple):
    """The wall time, CPU time and peak memory of one process."""

    seconds: float
    cpu_seconds: float
    megabytes: float


def measure_process(arguments: list[str], url: str) -> Usage:
    """Run Python with these arguments, and return its wall time, its CPU time and its peak memory."""
    environment = os.environ | {"FEDBUCKET_DATABASE_URL": url}
    discard_stdout = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
    started = time.monotonic()
    process = os.posix_spawn(sys.executable, [sys.executable, *arguments], environment, file_actions=discard_stdout)
    _, status, usage = os.wait4(process, 0)
    if status:
        raise click.ClickException(f"{arguments[:3]} failed")
    bytes_per_unit = 1 if sys.platform == "darwin" else 1024  # `ru_maxrss` is in bytes on macOS, and in KiB on Linux
    megabytes = usage.ru_maxrss * bytes_per_unit / 1e6
    return Usage(time.monotonic() - started, usage.ru_utime + usage.ru_stime, megabytes)


def compare_tools(server: Postgres, rows: int, repeats: int) -> dict[str, Usage]:
    """Return the fastest run of each tool on a new table."""
    database = server.create_database()
    with server.connect(database) as connection:
        connection.execute(_TABLE.format(rows=rows).encode())
        connection.execute("VACUUM ANALYZE visits")
    with TemporaryDirectory() as folder:
        query = str(Path(folder, "visits.sql"))
        out = str(Path(folder, "visits.parquet"))
        Path(query).write_text("SELECT * FROM visits")
        tools = {
            "fedbucket extract": ["-m", "fedbucket", "extract", query, "--out", out],
            "pandas": ["-c", _PANDAS.format(query=query, out=out)],
        }
        url = server.url(database)
        runs: dict[str, list[Usage]] = {name: [] for name in tools}
        for _ in range(repeats):
            for name, arguments in tools.items():
                runs[name].append(measure_process(arguments, url))
    fastest = {}
    for name, usages in runs.items():
        fastest[name] = min(usages, key=lambda usage: usage.seconds)
    return fastest


@click.command()
@click.option("--rows", type=click.IntRange(1), multiple=True, default=(10**6, 10**7), show_default=True)
@click.option("--repeats", type=click.IntRange(1), default=3, show_default=True)
def main(rows: tuple[int, ...], repeats: int) -> None:
    """Print the time and the peak memory of both tools for each number of rows."""
    programs = find_programs()
    if programs is None:
        raise click.ClickException("PostgreSQL is not installed: run `make tools`, and put .cache/tools/bin on PATH")
    with running_postgres(programs) as server:
        for size in rows:
            for name, (seconds, cpu_seconds, megabytes) in compare_tools(server, size, repeats).items():
                click.echo(f"{size:>11,} rows  {name:<18}{seconds:7.1f} s{cpu_seconds:7.1f} s CPU{megabytes:7.0f} MB")


if __name__ == "__main__":
    main()
