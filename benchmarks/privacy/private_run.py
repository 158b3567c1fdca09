"""How much longer a small run takes with DP-SGD than without privacy. Prints JSON.

    python -m benchmarks.private_run --json OUT

Five clients with 2,000 rows each train for ten rounds of one epoch. An epoch has four steps, as in the examples, or
ten. The number of steps matters, because each private step draws noise for every weight. The whole `fedbucket run`
command is timed, alternating between private and non-private runs. Each case is measured with and without the baselines
that a run trains at its end. Medians are reported.
"""

import os
import statistics
import subprocess
import sys
import time
from dataclasses import replace
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from benchmarks.printing import publish
from benchmarks.real_tasks import TRAININGS
from benchmarks.training.real_models import write_federation

MODELS = {"650 weights": "clients-1000", "74 thousand weights": "table-74k"}  # each model's key in TRAININGS
STEPS = (4, 10)  # steps per round
_ROWS = 2000  # per client
_GUARANTEE = 'unit = "example"\nadjacency = "add-or-remove"\nepsilon = 4.0\ndelta = 1e-5\n'


def time_run(task: str, steps: int, folder: Path, *, private: bool, baselines: bool) -> float:
    """Return how long `fedbucket run` takes with the model of a task."""
    batch_size = None if private else _ROWS // steps  # DP-SGD draws its batches by `sampling_probability` instead
    training = replace(TRAININGS[task], clients=5, rows=_ROWS, rounds=10, batch=batch_size)
    write_federation(task, training, folder)
    settings = folder / "federation.toml"
    if private:
        # Replace the mechanism "none" in the study's and the clients' settings, and give each client a budget.
        privacy = f'"dp-sgd"\n{_GUARANTEE}clip_norm = 1.0\nsampling_probability = {1 / steps}'
        settings.write_text(settings.read_text().replace('"none"', privacy))
        for client in folder.glob("clients/*.toml"):
            text = client.read_text().replace('"none"', '"dp-sgd"')
            # `max_epsilon` joins the file's last table, its [[agreement]].
            client.write_text(f"{text}max_epsilon = 4.0\n[budget]\n{_GUARANTEE}")

    command = [sys.executable, "-m", "fedbucket", "run", settings.name, "--json"]
    if not baselines:
        command.append("--no-baselines")
    start = time.perf_counter()
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - start


@click.command()
@click.option("--repeats", default=5, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(repeats: int, out: Path | None) -> None:
    """Print the median times with and without privacy, and their ratio."""
    rows = []
    for (model, task), steps, baselines in product(MODELS.items(), STEPS, (False, True)):
        plain_runs = []
        private_runs = []
        for _ in range(repeats):
            with TemporaryDirectory() as folder:
                plain_runs.append(time_run(task, steps, Path(folder), private=False, baselines=baselines))
            with TemporaryDirectory() as folder:
                private_runs.append(time_run(task, steps, Path(folder), private=True, baselines=baselines))
        plain_seconds = statistics.median(plain_runs)
        private_seconds = statistics.median(private_runs)
        times = {
            "plain_s": round(plain_seconds, 2),
            "private_s": round(private_seconds, 2),
            "ratio": round(private_seconds / plain_seconds, 2),
        }
        rows.append({"model": model, "steps": steps, "baselines": baselines, **times})
    publish({"rows": rows, "conditions": {"cores": os.cpu_count(), "repeats": repeats}}, out)


if __name__ == "__main__":
    main()
