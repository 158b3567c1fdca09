"""Requests and seconds per round with delayed storage requests and events: `python -m benchmarks.latency`.

Runs two private studies that `fedbucket new` proposes for three sites: a table model without pairwise interactions, and
the default PyTorch task. They run on the cloud functions of `fedbucket emulate`, and proxies count and delay the
functions' HTTP requests. Two rounds warm the functions up, and the figures are means over the following rounds. All
parties share this machine's cores, and Azure's queue is not polled. `benchmarks.study_time` has neither limit.
"""

import json
import os
import subprocess
import sys
from dataclasses import asdict
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from benchmarks.clouds.latency_case import Case
from benchmarks.printing import publish
from fedbucket.local.emulators.placement import Cloud

_CHECKOUT = Path(__file__).resolve().parents[2]
_CLOUDS = ("gcp", "azure")
_STUDIES = ("table", "task")


def measure_checkout(checkout: Path, case: Case) -> dict[str, Any]:
    """Measure one case with the fedbucket package in `checkout`. The benchmark's code and libraries stay the same."""
    with TemporaryDirectory() as folder:
        scratch = Path(folder)
        # The child process imports from this folder: the package of `checkout`, and the benchmarks of this checkout.
        (scratch / "fedbucket").symlink_to(checkout.resolve() / "fedbucket")
        (scratch / "benchmarks").symlink_to(_CHECKOUT / "benchmarks")
        environment = os.environ | {"PYTHONPATH": folder, "OMP_NUM_THREADS": "1"}
        azurite = _CHECKOUT / ".cache/azurite"
        if azurite.is_dir():  # share this checkout's Azurite, which the measured checkout may lack
            (scratch / "cache/fedbucket").mkdir(parents=True)
            (scratch / "cache/fedbucket/azurite").symlink_to(azurite)
            environment["XDG_CACHE_HOME"] = str(scratch / "cache")
        result_file = scratch / "result.json"
        command = [sys.executable, "-m", "benchmarks.clouds.latency_case", json.dumps(asdict(case)), str(result_file)]
        process = subprocess.run(command, cwd=scratch, env=environment, capture_output=True, text=True, check=False)
        if process.returncode:
            raise click.ClickException(f"{case} failed in {checkout}:\n{process.stderr}")
        figures: dict[str, Any] = json.loads(result_file.read_text(encoding="utf-8"))
    return figures


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--cloud", "clouds", type=click.Choice(_CLOUDS), multiple=True, default=_CLOUDS)
@click.option("--study", "studies", type=click.Choice(_STUDIES), multiple=True, default=_STUDIES)
@click.option("--masks/--no-masks", default=None, help="With or without secure aggregation.  [default: both]")
@click.option("--rounds", type=click.IntRange(1), default=19, help="The maximum number of rounds to measure.")
@click.option("--delay", type=click.FloatRange(0), default=50.0, help="Milliseconds per request.")
@click.option("--event-delay", type=click.FloatRange(0), default=1000.0, help="Milliseconds per event.")
@click.option("--timer", type=click.FloatRange(1), default=600.0, help="Seconds between sweeps. `emulate` uses 5.")
@click.option("--breakdown", is_flag=True, help="Also count the requests by action and by type of object.")
@click.option(
    "--checkout",
    "checkouts",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    multiple=True,
    help="A checkout of fedbucket. Repeat it to compare others with the first.  [default: this one]",
)
@click.option("--json", "out", type=click.Path(dir_okay=False, path_type=Path), help="Also write the result here.")
def main(
    *,
    clouds: tuple[Cloud, ...],
    studies: tuple[str, ...],
    masks: bool | None,
    rounds: int,
    delay: float,
    event_delay: float,
    timer: float,
    breakdown: bool,
    checkouts: tuple[Path, ...],
    out: Path | None,
) -> None:
    for checkout in checkouts:
        if not (checkout / "fedbucket/__init__.py").is_file():
            raise click.UsageError(f"--checkout: expected fedbucket's source, but {checkout} has no such package")
    if not checkouts:
        checkouts = (_CHECKOUT,)
    mask_choices = (True, False) if masks is None else (masks,)
    results = []
    for cloud, study, is_masked in product(clouds, studies, mask_choices):
        case = Case(cloud, study, is_masked, rounds, delay / 1000, timer, event_delay / 1000)
        measured = [measure_checkout(checkout, case) for checkout in checkouts]
        for figures in measured[1:]:
            figures["time_ratio"] = round(figures["seconds"] / measured[0]["seconds"], 2)
        for figures in measured:
            if not breakdown:
                del figures["breakdown"]
            results.append({"cloud": cloud, "study": study, "masks": is_masked} | figures)
        click.echo(f"measured {case}", err=True)
    publish({"delay_ms": delay, "event_delay_ms": event_delay, "timer_seconds": timer, "per_round": results}, out)


if __name__ == "__main__":
    main()
