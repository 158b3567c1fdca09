"""The time and memory to process a large table, compared with pandas and scikit-learn.

    python -m benchmarks.tables.reading

The steps "new", "check" and "study" run the commands `new`, `check` and `run`. The step "client" parses the table as a
client does.

The table has 24 numeric columns, 4 categorical columns, a date and a binary target. It is measured with `--rows` rows
and with a tenth as many. Each step runs in a new process with one thread. Its time is the CPU time of that process and
its finished children, without imports. Its memory is the largest peak of any of these processes, with imports.
"""

import json
import os
import resource
import subprocess
import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import numpy as np

from benchmarks.usage import cpu_seconds

_CLOCK_RESOLUTION = 0.01  # seconds
# For each of fedbucket's steps, the step that it is compared with.
_PEERS = {"new": "read_csv", "check": "read_csv", "client": "read_csv", "study": "scikit-learn"}


def write_table(path: Path, rows: int, seed: int = 0) -> None:
    """Write the table. In every fourth numeric column, 2 % of the values are missing."""
    import pyarrow as pa
    from pyarrow import csv

    random = np.random.default_rng(seed)
    numbers = random.normal(50, 10, (rows, 24)).round(2)
    score = numbers[:, :4].sum(axis=1) + random.normal(0, 20, rows)
    outcome = score > 200  # the mean score, so that the classes are balanced
    is_missing = random.random((rows, 6)) < 0.02  # for 6 of the 24 columns
    numbers[:, ::4][is_missing] = np.nan
    columns = {f"x{index}": pa.array(column, from_pandas=True) for index, column in enumerate(numbers.T)}
    columns |= {f"c{index}": random.choice(["north", "south", "east", "west", "centre"], rows) for index in range(4)}
    columns["seen"] = np.datetime64("2020-01-01") + random.integers(1500, size=rows)
    columns["target"] = np.where(outcome, "yes", "no")
    csv.write_csv(pa.table(columns), path, csv.WriteOptions(quoting_style="none"))


def prepare_step(step: str, rows: int) -> Callable[[], object]:
    """Import a step's libraries, and return a function that runs the step."""
    if step == "write":
        # Writing also gets its own process. On Linux, a child inherits its parent's peak memory, so writing the table
        # in the main process would inflate the peaks of the later steps.
        return lambda: write_table(Path("site.csv"), rows)
    if step == "read_csv":
        import pandas as pd

        return lambda: pd.read_csv("site.csv")
    if step == "scikit-learn":
        return _prepare_pipeline()
    # Import the reader now, so that its import is not timed.
    import fedbucket.tables.formats.arrow  # noqa: F401
    from fedbucket.protocol.settings import read_federation
    from fedbucket.tables.rows.columns import read_split
    from fedbucket.ui.cli.study import check, new, run

    if step == "client":
        table = read_federation(Path("study/federation.toml")).table
        assert table is not None
        return lambda: read_split("site.csv", table)
    commands = {
        "new": (new.command, ["study", "--from", "site.csv"]),
        "check": (check.command, ["study/clients/site.toml"]),
        "study": (run.command, ["study/federation.toml", "--simulate", "--no-baselines"]),
    }
    command, arguments = commands[step]
    return lambda: _run_command(command, arguments)


def _run_command(command: click.Command, arguments: list[str]) -> None:
    try:
        command.main(arguments)
    except SystemExit as exit_:
        if exit_.code:
            raise


def _prepare_pipeline() -> Callable[[], object]:
    import pandas as pd
    from sklearn.compose import make_column_transformer
    from sklearn.impute import SimpleImputer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, SplineTransformer

    def fit() -> object:
        frame = pd.read_csv("site.csv", parse_dates=["seen"]).astype({"seen": "int64"})
        inputs = make_column_transformer(
            (make_pipeline(SimpleImputer(), SplineTransformer()), list(frame.select_dtypes("number"))),
            (OneHotEncoder(), [f"c{column}" for column in range(4)]),
        )
        return make_pipeline(inputs, LogisticRegression(max_iter=1000)).fit(frame, frame["target"])

    return fit


def measure_steps(rows: int, steps: list[str]) -> dict[str, tuple[float, float]]:
    """Return the CPU seconds and the peak megabytes of each step on a new table."""
    measured = {}
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "OMP_NUM_THREADS": "1"}
    with TemporaryDirectory() as folder:
        for name in ("write", *steps):
            command = [sys.executable, "-m", "benchmarks.tables.reading", "--step", name, "--rows", str(rows)]
            process = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
            if process.returncode:
                raise click.ClickException(f"{name} failed:\n{process.stderr}")
            measured[name] = tuple(json.loads(process.stdout))
    return measured


def _peak_megabytes() -> float:
    peak = max(resource.getrusage(who).ru_maxrss for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    bytes_per_unit = 1 if sys.platform == "darwin" else 1024  # `ru_maxrss` is in bytes on macOS, and in KiB on Linux
    return peak * bytes_per_unit / 1e6


@click.command()
@click.option("--rows", type=click.IntRange(1000), default=1_000_000, show_default=True)
@click.option("--study/--no-study", default=True, help="Also run a whole study, and the scikit-learn pipeline.")
@click.option("--step", hidden=True)
def main(rows: int, study: bool, step: str | None) -> None:
    """Print each step's CPU time at both sizes, its peak memory, and its time relative to pandas or scikit-learn."""
    if step:  # this is the subprocess that `measure_steps` starts
        work = prepare_step(step, rows)
        start = cpu_seconds()
        with redirect_stdout(sys.stderr):
            work()
        click.echo(json.dumps([cpu_seconds() - start, _peak_megabytes()]))
        return

    steps = ["read_csv", "new", "check", "client"]  # "new" writes the folder `study`, which later steps read
    if study:
        steps += ["scikit-learn", "study"]
    small = measure_steps(rows // 10, steps)
    large = measure_steps(rows, steps)
    click.echo(f"{'CPU seconds':<13}{rows // 10:>11,}{rows:>11,}{'growth':>9}{'peak':>10}")
    for name in steps:
        small_seconds, _ = small[name]
        seconds, megabytes = large[name]
        ratio = ""
        if name in _PEERS:
            peer = _PEERS[name]
            peer_seconds, _ = large[peer]
            ratio = f"{seconds / peer_seconds:.1f} × {peer}"
        growth = seconds / max(small_seconds, _CLOCK_RESOLUTION)
        click.echo(f"{name:<13}{small_seconds:11.2f}{seconds:11.2f}{growth:7.1f} ×{megabytes:7.0f} MB  {ratio}")


if __name__ == "__main__":
    main()
