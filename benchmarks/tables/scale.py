"""Measure the time and memory of studies on tables that do not fit into memory.

    python -m benchmarks.tables.scale study
    python -m benchmarks.tables.scale workers

A client parses such a table into blocks of rows, and then computes each round's sum block by block.

`benchmarks.tables.reading` writes the tables, with 30 columns. A small site has 10,000 rows, and a large site the rest.
"""

import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import NamedTuple

import click
import psutil

from benchmarks.tables.reading import write_table
from fedbucket.client.assignment import Assignment
from fedbucket.client.blocks import choose_engine, close_clusters
from fedbucket.client.checkpoints import NO_CHECKPOINTS
from fedbucket.protocol.model_file import model_file
from fedbucket.protocol.settings import Agreement, ClientSettings, FederationSettings, read_federation, validate
from fedbucket.protocol.sums import SUM, Total
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.table_models.sums.table_sums import TableSums

_SMALL_SITE_ROWS = 10_000
_PART_ROWS = 250_000  # rows that are generated at once
_COMMANDS = {
    "new": "new study --from large.csv small.csv --target target",
    "check": "check study/clients/large.toml",
    "run": "run study/federation.toml --set rounds=3 --out run",
    "predict": "predict run large.csv --out predicted.csv",
}
_TIME_SAVING_OPTIONS = {"new": " --no-pairs", "run": " --no-baselines"}


class Cost(NamedTuple):
    """The total CPU seconds of a command's processes, and the largest peak memory of any single process."""

    seconds: float
    megabytes: float


def write_sites(folder: Path, rows: int) -> None:
    """Write large.csv and small.csv, with `rows` rows in total. The large file is generated in parts."""
    write_table(folder / "small.csv", _SMALL_SITE_ROWS)
    with (folder / "large.csv").open("wb") as large_file:
        for start in range(_SMALL_SITE_ROWS, rows, _PART_ROWS):
            write_table(folder / "part.csv", min(_PART_ROWS, rows - start), seed=start)
            with (folder / "part.csv").open("rb") as part:
                is_first_part = start == _SMALL_SITE_ROWS
                if not is_first_part:
                    part.readline()  # skip the header
                shutil.copyfileobj(part, large_file)


def measure_command(folder: Path, arguments: str) -> Cost:
    """Run a command, and return its CPU time and peak memory.

    The processes are polled, because `getrusage` counts only children that were waited for. The command does not wait
    for the workers of its fork server.
    """
    seconds_by_pid = {}
    peak_bytes = 0
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    with TemporaryFile("w+") as output:
        command = [sys.executable, "-m", "fedbucket", *arguments.split()]
        process = psutil.Popen(command, cwd=folder, env=environment, stdout=output, stderr=subprocess.STDOUT)
        while process.poll() is None:
            with suppress(psutil.Error, OSError):
                for member in (process, *process.children(recursive=True)):
                    times = member.cpu_times()
                    seconds_by_pid[member.pid] = times.user + times.system
                    peak_bytes = max(peak_bytes, _read_peak(member))
            time.sleep(0.2)
        output.seek(0)
        click.echo(f"$ fedbucket {arguments}\n{output.read()}", err=True)
    if process.returncode:
        raise click.ClickException(f"fedbucket {arguments} failed")
    return Cost(sum(seconds_by_pid.values()), peak_bytes / 1e6)


def _read_peak(process: psutil.Process) -> int:
    """Return a process's peak resident memory in bytes. Outside Linux, return its current resident memory."""
    status = Path(f"/proc/{process.pid}/status")
    if status.exists():
        for line in status.read_text().splitlines():
            if line.startswith("VmHWM"):  # the "high-water mark" of the resident memory
                _, kibibytes, _ = line.split()
                return 1024 * int(kibibytes)
    return int(process.memory_info().rss)


def time_client(folder: Path, settings: FederationSettings, workers: int) -> tuple[list[float], str]:
    """Time a client that has `workers` Dask workers.

    Returns:
        The seconds to start the workers, to build the blocks, and to compute all sums; and the digest of the sums.
    """
    client = validate(ClientSettings, {"id": "large", "data": "large.csv", "dask": {"workers": workers}}, "client.toml")
    table_sums = TableSums(client, folder, cache=None)
    learner = learner_of(settings)
    digest = sha256()
    agreement = Agreement(federation=settings.name, task="table")
    state = learner.initial_state()

    start = time.perf_counter()
    parallel_map = choose_engine(client, folder)
    list(parallel_map(abs, range(4 * workers)))  # run trivial tasks, to wait until the workers have started
    start_seconds = time.perf_counter() - start

    start = time.perf_counter()
    table_sums.read(settings)
    block_seconds = time.perf_counter() - start

    sum_seconds = 0.0
    for round_, planned in enumerate(learner.plan):
        model = model_file(settings, state, {})
        assignment = Assignment(agreement, settings, round_, model, mechanism=None, checkpointer=NO_CHECKPOINTS)
        start = time.perf_counter()
        total = table_sums(assignment).difference[SUM]
        sum_seconds += time.perf_counter() - start
        digest.update(total.tobytes())
        state = learner.advance(round_, state, Total(total, learner.study.noise_at(planned.share)))
    close_clusters()
    return [start_seconds, block_seconds, sum_seconds], digest.hexdigest()


@click.group()
def main() -> None:
    """Measure studies on tables that do not fit into memory."""


@main.command()
@click.option(
    "--rows", type=click.IntRange(2 * _SMALL_SITE_ROWS), multiple=True, default=[10**6, 10**7], show_default=True
)
@click.option("--full", is_flag=True, help="Also fit pairwise interactions and baselines, as a default study does.")
def study(rows: tuple[int, ...], full: bool) -> None:
    """Print the CPU time and peak memory of a private study with three fitting rounds, at each size."""
    totals = []
    for size in rows:
        with TemporaryDirectory() as folder:
            write_sites(Path(folder), size)
            total = 0.0
            for name, arguments in _COMMANDS.items():
                if not full:
                    arguments += _TIME_SAVING_OPTIONS.get(name, "")
                cost = measure_command(Path(folder), arguments)
                total += cost.seconds
                click.echo(f"{size:>11,} rows  {name:<8}{cost.seconds:7.1f} CPU s{cost.megabytes:6.0f} MB")
        totals.append(total)
        click.echo(f"{size:>11,} rows  {'all':<8}{total:7.1f} CPU s, {total / totals[0]:.1f} × the first")


@main.command()
@click.option("--rows", type=click.IntRange(500_000), default=500_000, show_default=True)
def workers(rows: int) -> None:
    """Print a client's wall time with one Dask worker and with two. This needs two idle cores.

    The study fits no pairwise interactions.
    """
    with TemporaryDirectory() as name:
        folder = Path(name)
        write_sites(folder, rows)
        measure_command(folder, _COMMANDS["new"] + _TIME_SAVING_OPTIONS["new"])
        settings = read_federation(folder / "study" / "federation.toml")
        serial_seconds, serial_digest = time_client(folder, settings, workers=1)
        parallel_seconds, parallel_digest = time_client(folder, settings, workers=2)
    if serial_digest != parallel_digest:
        raise click.ClickException("the sums of one and of two workers differ")
    click.echo(f"{'seconds':<12}{'1 worker':>10}{'2 workers':>11}{'ratio':>7}")
    steps = ("start", "blocks", f"{settings.total_rounds} rounds", "all")
    serial_seconds.append(sum(serial_seconds))
    parallel_seconds.append(sum(parallel_seconds))
    for step, serial, parallel in zip(steps, serial_seconds, parallel_seconds, strict=True):
        click.echo(f"{step:<12}{serial:10.1f}{parallel:11.1f}{parallel / serial:7.2f}")


if __name__ == "__main__":
    main()
