"""The CPU time of `fedbucket.simulate` beside `emulate` or another version, and the coverage of its intervals.

python -m benchmarks.rehearsal time
python -m benchmarks.rehearsal readme CHECKOUT
python -m benchmarks.rehearsal coverage
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click
import torch
from torch.utils.data import Subset, TensorDataset

from benchmarks.printing import publish
from benchmarks.training.small_jobs import JOBS, Job
from fedbucket.comparisons.baselines.networks.rivals import train_rival
from fedbucket.comparisons.baselines.networks.work import Allowance
from fedbucket.learners.results.scores import gains
from fedbucket.networks.pytorch.metrics.measures import score_measures
from fedbucket.networks.pytorch.user_task.task import task_of

_TUTORIAL = Path(__file__).parents[2] / "docs/tutorial/the-loop-by-hand.md"
_COVERAGE_JOBS = ("bad-loans", "card-defaults", "churn", "digits")
_SMALL_SITE = 300  # examples
_RIVAL_SECONDS = 600


@click.group(help=__doc__)
def main() -> None:
    pass


def _save_tutorial(folder: Path, rounds: int) -> None:
    page = _TUTORIAL.read_text(encoding="utf-8").replace("rounds=20", f"rounds={rounds}")
    for name, code in re.findall(r"^```python\n# (\w+\.py)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        (folder / name).write_text(code, encoding="utf-8")
    script = (folder / "rehearse.py").read_text(encoding="utf-8")
    (folder / "rounds_only.py").write_text(script.replace("rounds=", "baselines=False, rounds="), encoding="utf-8")


def _run_script(folder: Path, name: str) -> None:
    subprocess.run([sys.executable, name], cwd=folder, check=True, stdout=sys.stderr)


def _emulate(folder: Path) -> None:
    _run_script(folder, "create.py")
    command = [sys.executable, "-m", "fedbucket", "emulate", "digits/federation.toml"]
    log = folder / "emulator.log"
    with log.open("w") as output, subprocess.Popen(command, cwd=folder, stdout=output, stderr=output) as emulator:
        try:
            while "model 0 written" not in log.read_text(encoding="utf-8") and emulator.poll() is None:
                time.sleep(0.5)
            script = ["sh", "-ec", '. runs/digits/environment.sh; exec "$0" take_part.py "$1"', sys.executable]
            sites = [
                subprocess.Popen([*script, site], cwd=folder, stdout=sys.stderr) for site in ("north", "south", "west")
            ]
            if any(site.wait() for site in sites):
                raise click.ClickException("a site's script failed")
        finally:
            emulator.send_signal(signal.SIGTERM)


def _measure_cpu_seconds(work: Callable[[], None]) -> float:
    """Return the CPU time of all processes that `work` starts and waits for."""
    before = os.times()
    work()
    after = os.times()
    return round(after.children_user + after.children_system - before.children_user - before.children_system, 1)


@main.command(name="time")
@click.option("--rounds", default=100, show_default=True)
def measure_time(rounds: int) -> None:
    """Run the first tutorial's model both ways."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        _save_tutorial(folder, rounds)
        seconds = {
            "simulate": _measure_cpu_seconds(partial(_run_script, folder, "rehearse.py")),
            "simulate_without_baselines": _measure_cpu_seconds(partial(_run_script, folder, "rounds_only.py")),
            "emulate": _measure_cpu_seconds(partial(_emulate, folder)),
        }
    publish({"cpu_seconds": seconds}, out=None)


@main.command(name="readme")
@click.argument("checkout", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--runs", default=3, show_default=True)
def compare_readme(checkout: Path, runs: int) -> None:
    """Run the first Python example of another checkout's README, with that checkout and with this one in turn."""
    readme = (checkout / "README.md").read_text(encoding="utf-8")
    example = re.findall(r"^```python\n(.*?)^```$", readme, re.MULTILINE | re.DOTALL)[0]
    seconds: dict[str, list[float]] = {"other": [], "this": []}
    with TemporaryDirectory() as name:
        folders = {version: Path(name, version) for version in seconds}
        for folder in folders.values():
            folder.mkdir()
            (folder / "example.py").write_text(example, encoding="utf-8")
        # A script imports from its own folder first.
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", str(folders["other"])]
        subprocess.run([*install, str(checkout.resolve())], check=True, stdout=sys.stderr)
        for _run in range(runs):
            for version, folder in folders.items():
                seconds[version].append(_measure_cpu_seconds(partial(_run_script, folder, "example.py")))
    ratio = median(seconds["this"]) / median(seconds["other"])
    publish({"cpu_seconds": seconds, "ratio_of_medians": round(ratio, 2)}, out=None)


def _measure_coverage(job: Job, rows: int, runs: int) -> dict[str, str]:
    """Return how often a sample's interval covers the gain of a pooled model over a small site's, on all test rows."""
    task = task_of({"model": job.build, "data": lambda *_: None, "loss": job.loss}, version="")
    training = TensorDataset(*job.train)
    population = TensorDataset(*job.test)
    pooled, _ = train_rival(task, training, Allowance(_RIVAL_SECONDS))
    alone, _ = train_rival(task, Subset(training, range(_SMALL_SITE)), Allowance(_RIVAL_SECONDS))
    true_gains = gains(score_measures(task, pooled, population), score_measures(task, alone, population))

    covered = defaultdict(list)
    generator = torch.Generator().manual_seed(0)
    for _run in range(runs):
        sample = TensorDataset(*population[torch.randint(len(population), (rows,), generator=generator)])
        for name, gain in gains(score_measures(task, pooled, sample), score_measures(task, alone, sample)).items():
            if gain.low is not None and gain.high is not None:
                covered[name].append(gain.low <= true_gains[name].gain <= gain.high)
    return {name: f"{sum(hits)} of {len(hits)}" for name, hits in covered.items()}


@main.command()
@click.option("--rows", default=300, show_default=True)
@click.option("--runs", default=200, show_default=True)
def coverage(rows: int, runs: int) -> None:
    """Draw test sets from four public tables."""
    publish({name: _measure_coverage(JOBS[name](), rows, runs) for name in _COVERAGE_JOBS}, out=None)


if __name__ == "__main__":
    main()
