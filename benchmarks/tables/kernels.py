"""Compare a client's CPU time for the sums of a whole table study with its time in an earlier release.

    python -m benchmarks.tables.kernels

The earlier release is taken from the checkout's Git history. It proposes the settings, and both versions run them.
"""

import os
import subprocess
import sys
import time
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import numpy as np

ROOT = Path(__file__).parents[2]
STUDIES = {"additive": ["--model", "additive"], "private GLM": ["--model", "glm", "--epsilon", "4"]}


def time_sums(federation_file: Path, table_file: str) -> float:
    """Return the CPU seconds of a client's sums over all rounds. PYTHONPATH selects the version of fedbucket."""
    # These are the earlier release's module paths. `fedbucket.aliases` keeps them importable in this version.
    learner_of = import_module("fedbucket.learners.sums.plans").learner_of
    read_federation = import_module("fedbucket.exchange.settings").read_federation
    read_split = import_module("fedbucket.tables.columns").read_split
    sums = import_module("fedbucket.exchange.sums")

    settings = read_federation(federation_file)
    assert settings.table is not None
    assert settings.guarantee is not None
    learner = learner_of(settings)
    split = read_split(table_file, settings.table, settings.protects_persons)
    state = learner.initial_state()
    seconds = 0.0
    random = np.random.default_rng(0)
    for round_, planned in enumerate(learner.plan):
        start = time.process_time()
        total = learner.row_sum(round_, state, split)
        seconds += time.process_time() - start
        noise_sd = learner.study.noise_at(planned.share)
        noisy_total = total + random.normal(0, noise_sd, planned.size)
        state = learner.advance(round_, state, sums.Total(noisy_total, noise_sd))
    return seconds


def _run_python(source: Path, folder: Path, *arguments: str) -> str:
    """Run Python in `folder` with the fedbucket package in `source`, and return its output."""
    environment = os.environ | {"PYTHONPATH": str(source), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-P", *arguments]  # -P keeps the script's folder off sys.path
    process = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if process.returncode:
        raise click.ClickException(f"{' '.join(arguments)} failed:\n{process.stderr}")
    return process.stdout


@click.command()
@click.option("--rows", type=click.IntRange(1000), default=300_000, show_default=True)
@click.option("--against", default="a625a72c", show_default=True, help="The earlier commit. The default is 0.3.0.")
@click.option("--study", "study_to_time", type=Path, hidden=True)
def main(rows: int, against: str, study_to_time: Path | None) -> None:
    """Print both versions' CPU seconds, and their ratio."""
    if study_to_time:  # this is one of the timed subprocesses that are started below
        click.echo(time_sums(study_to_time / "federation.toml", "site.csv"))
        return
    # Imported only here, because the earlier release's subprocess has no `benchmarks` on its PYTHONPATH.
    from benchmarks.tables.reading import write_table

    with TemporaryDirectory() as earlier_source, TemporaryDirectory() as scratch:
        folder = Path(scratch)
        archive = subprocess.check_output(["git", "archive", against, "fedbucket"], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", earlier_source], input=archive, check=True)
        write_table(folder / "site.csv", rows)
        click.echo(f"{'CPU seconds':<13}{against:>10}{'now':>8}{'ratio':>8}")
        for index, (label, options) in enumerate(STUDIES.items()):
            name = f"study-{index}"
            _run_python(Path(earlier_source), folder, "-m", "fedbucket", "new", name, "--from", "site.csv", *options)
            earlier_seconds = float(_run_python(Path(earlier_source), folder, __file__, "--study", name))
            current_seconds = float(_run_python(ROOT, folder, __file__, "--study", name))
            click.echo(
                f"{label:<13}{earlier_seconds:10.1f}{current_seconds:8.1f}{current_seconds / earlier_seconds:8.2f}"
            )


if __name__ == "__main__":
    main()
