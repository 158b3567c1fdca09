"""How much accuracy the sites of `make demo` gain over local-only training, and the demo's run time, across seeds.

python -m benchmarks.demo_gain --seeds 10 --json OUT
"""

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import fmean

import click

from benchmarks.printing import publish


def run_demo(seed: int) -> dict[str, float]:
    """Return one run's mean accuracies, the number of sites that gain, and its time.

    The `own_…` accuracies are on each site's held-out rows, which have that site's class mix. The `common_…` accuracies
    are on the common test set.
    """
    with tempfile.TemporaryDirectory() as scratch:
        start = time.monotonic()
        command = [sys.executable, "-m", "examples.demo", "--seed", str(seed), "--out", scratch]
        subprocess.run(command, check=True, capture_output=True)
        seconds = time.monotonic() - start
        summary = json.loads(Path(scratch, "summary.json").read_text(encoding="utf-8"))
    site_metrics = [site["metrics"] for site in summary["by_client"].values()]
    row_counts = [site["rows"] for site in summary["by_client"].values()]
    figures = {}
    for model in ("alone", "federated", "pooled"):
        figures[f"own_{model}"] = fmean([site[model]["accuracy"] for site in site_metrics], weights=row_counts)
    gaining_sites = [site for site in site_metrics if site["federated"]["accuracy"] > site["alone"]["accuracy"]]
    figures["sites_that_gain"] = len(gaining_sites)

    common_test_metrics = summary["metrics"]
    figures["common_alone"] = fmean(scores["accuracy"] for scores in common_test_metrics["alone"].values())
    figures["common_federated"] = common_test_metrics["federated"]["accuracy"]
    figures["common_pooled"] = common_test_metrics["pooled"]["accuracy"]
    return figures | {"seconds": seconds}


@click.command()
@click.option("--seeds", default=10, show_default=True)
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(seeds: int, out: Path | None) -> None:
    """Print the mean and the range of each figure."""
    runs = []
    for seed in range(seeds):
        runs.append(run_demo(seed))
        click.echo(f"seed {seed}: {runs[-1]}", err=True)
    figures = {}
    for name in runs[0]:
        values = [run[name] for run in runs]
        figures[name] = {"mean": fmean(values), "least": min(values), "most": max(values)}
    publish(figures, out)


if __name__ == "__main__":
    main()
