"""How often neighbouring examples are called alike, in the benchmarks' jobs and in made-up visits. Prints JSON.

    python -m benchmarks.similar_examples

Each job's training and test sets are checked as they are, and sorted by their targets.
"visits" gives the share of data sets that get the warning, by the visits per patient and their inputs' correlation.
"""

from collections.abc import Iterator
from pathlib import Path
from statistics import fmean

import click
import torch
from torch.utils.data import TensorDataset

from benchmarks.printing import publish
from benchmarks.training import differing_jobs, fedavg_jobs, small_jobs
from benchmarks.training.small_jobs import Rows
from fedbucket.networks.pytorch.checks.similar_examples import has_similar_neighbours

_PATIENTS = 100
_INPUTS = 8
_DRAWS = 20
_NEEDS_DOWNLOAD = "art-titles"


def _list_data_sets() -> Iterator[tuple[str, Rows]]:
    for name, load_job in small_jobs.JOBS.items():
        if name != _NEEDS_DOWNLOAD:
            job = load_job()
            yield from {f"{name}/train": job.train, f"{name}/test": job.test}.items()
    for name, load_sites in (differing_jobs.JOBS | differing_jobs.HELD_OUT_JOBS).items():
        sites = load_sites()
        for site in sites.train:
            yield from {f"{name}/{site}/train": sites.train[site], f"{name}/{site}/test": sites.test[site]}.items()
    mosaics = fedavg_jobs.load_job("unet", survival=None)
    yield from ((f"unet/{site}", rows) for site, rows in {**mosaics.sites, "test": mosaics.test}.items())


def _sort_by_target(rows: Rows) -> Rows:
    inputs, targets = rows
    order = targets.reshape(len(targets), -1).float().mean(dim=1).argsort(stable=True)
    return inputs[order], targets[order]


def _draw_visits(visits: int, correlation: float, seed: int) -> TensorDataset:
    generator = torch.Generator().manual_seed(seed)
    levels = torch.randn(_PATIENTS, _INPUTS, generator=generator).repeat_interleave(visits, dim=0)
    inputs = correlation**0.5 * levels + (1 - correlation) ** 0.5 * torch.randn(levels.shape, generator=generator)
    return TensorDataset(inputs, (inputs[:, 0] > 0).long())


@click.command(help=__doc__)
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(out: Path | None) -> None:
    data_sets = dict(_list_data_sets())
    sorted_sets = {name: _sort_by_target(rows) for name, rows in data_sets.items()}
    alarms = {}
    for order, by_name in {"as_given": data_sets, "sorted": sorted_sets}.items():
        alarms[order] = [name for name, rows in by_name.items() if has_similar_neighbours(TensorDataset(*rows))]
    found = {}
    for visits in (2, 3, 10):
        for correlation in (0, 0.5, 0.7, 0.8, 0.9):
            draws = (_draw_visits(visits, correlation, seed) for seed in range(_DRAWS))
            found[f"{visits} at {correlation}"] = fmean(map(has_similar_neighbours, draws))
    publish({"data_sets": len(data_sets), "alarms": alarms, "visits": found}, out)


if __name__ == "__main__":
    main()
