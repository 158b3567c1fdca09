"""How much longer a small run takes with DP-SGD than without privacy. Prints JSON.

    python -m benchmarks.private_run --json OUT

Five clients with 2,000 rows each train for ten rounds, one epoch a round. With DP-SGD an epoch has four steps, as in
the examples, or ten: each step draws noise for every weight. Whole commands are timed, in turn; medians are reported.
"""

import os
import statistics
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from benchmarks.printing import publish
from benchmarks.real_models import write_federation
from benchmarks.real_tasks import TRAININGS

MODELS = {"650 weights": "clients-1000", "74 thousand weights": "table-74k"}
STEPS = (None, 4, 10)  # of DP-SGD in a round; None is without privacy
_GUARANTEE = 'unit = "example"\nadjacency = "add-or-remove"\nepsilon = 4.0\ndelta = 1e-5\n'


def seconds(task: str, steps: int | None, folder: Path) -> float:
    """Return how long `fedbucket run` takes with the model of a task."""
    training = replace(TRAININGS[task], clients=5, rows=2000, rounds=10, batch=None if steps else 100)
    write_federation(task, training, folder)
    settings = folder / "federation.toml"
    if steps:
        privacy = f'"dp-sgd"\n{_GUARANTEE}clip_norm = 1.0\nsampling_probability = {1 / steps}'
        settings.write_text(settings.read_text().replace('"none"', privacy))
        for client in folder.glob("clients/*.toml"):
            client.write_text(
                client.read_text().replace('"none"', '"dp-sgd"') + f"max_epsilon = 4.0\n[budget]\n{_GUARANTEE}"
            )
    began = time.perf_counter()
    command = [sys.executable, "-m", "fedbucket", "run", settings.name, "--no-baselines", "--json"]
    subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - began


@click.command()
@click.option("--repeats", default=5, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(repeats: int, out: Path | None) -> None:
    """Compare them."""
    rows = []
    for model, task in MODELS.items():
        runs: dict[int | None, list[float]] = {steps: [] for steps in STEPS}
        for steps in STEPS * repeats:
            with TemporaryDirectory() as folder:
                runs[steps].append(seconds(task, steps, Path(folder)))
        for steps in STEPS:
            total, plain = statistics.median(runs[steps]), statistics.median(runs[None])
            rows.append({"model": model, "steps": steps, "total_s": round(total, 2), "ratio": round(total / plain, 2)})
    publish({"rows": rows, "conditions": {"cores": os.cpu_count(), "repeats": repeats}}, out)


if __name__ == "__main__":
    main()
