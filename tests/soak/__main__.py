"""`make soak MINUTES=10`: repeat disturbed runs with consecutive seeds until the time is up.

Each run prints a JSON object with its seed, disturbances and problems. A seed reproduces the disturbances
(`--seed 7 --minutes 0` runs it once), but not the point at which they hit each process. The command exits with status 1
at the first run that differs from the undisturbed run, and keeps that run's logs.
"""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import time
from itertools import count
from pathlib import Path

import click

from tests.soak.run import run_disturbed, run_undisturbed


@click.command()
@click.option("--minutes", default=10.0, show_default=True, help="How long to keep starting runs. 0 gives one run.")
@click.option("--seed", type=int, help="The first run's seed. Random by default.")
@click.option("--rounds", default=10, show_default=True)
def main(minutes: float, seed: int | None, rounds: int) -> None:
    """Disturb a federation's processes, and compare its models with those of an undisturbed run."""
    deadline = time.monotonic() + 60 * minutes
    first_seed = seed if seed is not None else int.from_bytes(os.urandom(3))
    folder = Path(tempfile.mkdtemp(prefix="soak-"))
    expected = run_undisturbed(folder, rounds)
    for run_seed in count(first_seed):
        run_folder = folder / str(run_seed)
        parent_cloud = "gcp" if run_seed % 2 else "azure"
        report = run_disturbed(expected, run_folder, parent_cloud, run_seed)
        click.echo(json.dumps(report))
        if report["wrong"]:
            click.echo(f"the logs are in {run_folder}", err=True)
            raise SystemExit(1)
        shutil.rmtree(run_folder)
        if time.monotonic() >= deadline:
            break
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
