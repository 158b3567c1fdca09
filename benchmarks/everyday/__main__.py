"""Time each everyday step on made-up data, beside a yardstick from the same run. Linux only.

    python -m benchmarks.everyday --seed 7
    python -m benchmarks.everyday --only usual --python OTHER/.venv/bin/python --python .venv/bin/python

A command and its yardstick are timed with their imports, in CPU seconds of all their processes. A Python call is timed
inside its process. All cases together take about a quarter of an hour.
"""

import json
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import click

from benchmarks.everyday.clock import Usage, measure

_CALLS = str(Path(__file__).with_name("calls.py"))
_PANDAS = "pandas"
_BOOSTING = "scikit-learn's boosting"


class Timing(NamedTuple):
    """A step's CPU seconds, and those of its yardstick."""

    step: str
    seconds: float
    yardstick: str
    yardstick_seconds: float
    remark: str = ""


@dataclass(frozen=True)
class Bench:
    """An installation of fedbucket, and the folder in which it works. `scale` multiplies all rows and rounds."""

    python: str
    folder: Path
    seed: int
    scale: float

    def call(self, function: str, **arguments: Any) -> Usage:
        """Run a function of calls.py."""
        return measure(self.python, [_CALLS, function, json.dumps(arguments)], self.folder)

    def command(self, line: str) -> Usage:
        """Run `fedbucket LINE`."""
        return measure(self.python, ["-m", "fedbucket", *line.split()], self.folder)

    def write_sites(self, rows: int, columns: int, sites: int, suffix: str) -> list[str]:
        """Write the sites' files and all.SUFFIX, and return the former."""
        files = [f"site{number:02d}.{suffix}" for number in range(sites)]
        shape = {"rows": round(rows * self.scale), "columns": columns}
        self.call("write_sites", seed=self.seed, files=files, pooled=f"all.{suffix}", **shape)
        return files

    def time_call(self, step: str, yardstick: str, function: str, **arguments: Any) -> Timing:
        """Run a function that returns its own seconds and those of the yardstick."""
        *_, last_line = self.call(function, seed=self.seed, **arguments).output.splitlines()
        seconds, yardstick_seconds = json.loads(last_line)
        return Timing(step, seconds, yardstick, yardstick_seconds)


def time_study(
    bench: Bench,
    rows: int = 10_000,
    columns: int = 30,
    sites: int = 5,
    suffix: str = "csv",
    draft: str = "",
    run: str = "",
) -> Iterator[Timing]:
    """Time a table study's commands. `draft` and `run` are further options of `new` and `run`."""
    files = bench.write_sites(rows, columns, sites, suffix)
    yardsticks = {_PANDAS: bench.call("describe", files=files), _BOOSTING: bench.call("boost", files=files)}
    lines = {
        f"new study --from {' '.join(files)} --target died {draft}": _PANDAS,
        "check study/federation.toml": _PANDAS,
        f"run study/federation.toml {run}": _BOOSTING,
        f"predict runs/study all.{suffix} --out risks.csv": _PANDAS,
        "report runs/study": _PANDAS,
        "verify runs/study": _PANDAS,
    }
    for line, yardstick in lines.items():
        step, *_ = line.split()
        usage = bench.command(line)
        remark = f"{usage.megabytes:.0f} MB of memory"
        if step == "run":
            stored = sum(file.stat().st_size for file in (bench.folder / "runs").rglob("*") if file.is_file())
            remark += f", a folder of {stored / 1e6:.0f} MB"
        yield Timing(step, usage.seconds, yardstick, yardsticks[yardstick].seconds, remark)


def time_frame(bench: Bench) -> Iterator[Timing]:
    """Time the default model's predictions for a data frame of 100,000 rows."""
    files = bench.write_sites(10_000, 30, 5, "csv")
    bench.command(f"new study --from {' '.join(files)} --target died")
    bench.command("run study/federation.toml --simulate --no-baselines")
    yield bench.time_call("predict_proba", _BOOSTING, "score_frame", rows=round(100_000 * bench.scale))


def time_simulation(bench: Bench, kind: str, rounds: int) -> Iterator[Timing]:
    """Time a small private network on 2,000 examples."""
    sizes = {"rows": round(2000 * bench.scale), "rounds": round(rounds * bench.scale)}
    yield bench.time_call("simulate", "plain PyTorch", "simulate", kind=kind, **sizes)


CASES: dict[str, Callable[[Bench], Iterator[Timing]]] = {
    "usual": time_study,
    "300-columns": partial(time_study, columns=300),
    "workbooks": partial(time_study, rows=50_000, suffix="xlsx", draft="--model glm --no-privacy"),
    "million-rows": partial(time_study, rows=1_000_000, run="--no-baselines"),
    "50-sites": partial(time_study, sites=50, draft="--no-pairs --rounds 3", run="--no-baselines"),
    "table-network": partial(time_study, draft="--model mlp", run="--no-baselines"),
    "frame": time_frame,
    "100-rounds": partial(time_simulation, kind="numbers", rounds=100),
    "1000-rounds": partial(time_simulation, kind="numbers", rounds=1000),
    "images": partial(time_simulation, kind="images", rounds=30),
    "texts": partial(time_simulation, kind="texts", rounds=30),
}


@click.command(help=__doc__)
@click.option("--only", multiple=True, type=click.Choice(list(CASES)), help="A case. Repeatable.  [default: all]")
@click.option("--python", "pythons", multiple=True, help="The Python of an installation to time. Repeatable.")
@click.option("--seed", default=0, show_default=True, help="Of the made-up data. The privacy noise stays random.")
@click.option("--scale", default=1.0, show_default=True, help="A factor for all rows and simulated rounds.")
def main(only: Sequence[str], pythons: Sequence[str], seed: int, scale: float) -> None:
    for case in only or CASES:
        for python in pythons or [sys.executable]:
            click.echo(f"{case} ({python})" if pythons else case)
            with TemporaryDirectory() as folder:
                bench = Bench(str(Path(python).absolute()), Path(folder), seed, scale)
                for step, seconds, yardstick, yardstick_seconds, remark in CASES[case](bench):
                    ratio = f"{seconds / yardstick_seconds:5.1f} × {yardstick} ({yardstick_seconds:.2f} s)"
                    click.echo(f"  {step:14}{seconds:7.1f} s {ratio:45} {remark}".rstrip())


if __name__ == "__main__":
    main()
