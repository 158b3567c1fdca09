"""How often the 95 % interval of a task's gain covers the truth, if its scans differ in size. Prints JSON.

    python -m benchmarks.shape_groups

Two thresholds are compared on made-up scans of five sizes, by the mean Dice per scan and by the Dice of all pixels.
The truth is the gain on all scans together, from which the test sets are drawn.
"""

from collections import Counter
from pathlib import Path
from typing import Any

import click
import torch
from torch import Tensor, nn

from benchmarks.printing import publish
from fedbucket.learners.results.scores import Gain, gains
from fedbucket.networks.pytorch.metrics.scoring import score
from fedbucket.networks.pytorch.user_task.task import task_of

_POPULATION = 4000
_TEST_SCANS = 30


def _draw_scan() -> tuple[Tensor, Tensor]:
    mask = torch.zeros(1, 12, 8 + 2 * int(torch.randint(5, ())))
    side = int(torch.randint(2, 6, ()))
    mask[0, :side, :side] = 1
    return 3 * mask + torch.randn(mask.shape), mask


def _measure(output: Tensor, masks: Tensor) -> dict[str, Tensor]:
    overlaps = 2 * ((output > 0) * masks).flatten(1).sum(dim=1)
    sizes = ((output > 0) + masks).flatten(1).sum(dim=1)
    return {"mean_dice": (overlaps / sizes).mean(), "pooled_dice": overlaps.sum() / sizes.sum()}


def _compare(scans: Any) -> dict[str, Gain]:
    task = task_of({"model": nn.Identity, "data": lambda *_: None, "metrics": _measure}, version="")
    return gains(*(score(task, nn.Threshold(level, -1), scans) for level in (2.0, 1.5)))


@click.command(help=__doc__)
@click.option("--runs", type=click.IntRange(min=1), default=400, show_default=True)
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(runs: int, out: Path | None) -> None:
    torch.manual_seed(0)
    population = [_draw_scan() for _ in range(_POPULATION)]
    truth = _compare(population)
    covered: Counter[str] = Counter()
    for _ in range(runs):
        test_set = [population[index] for index in torch.randint(_POPULATION, (_TEST_SCANS,)).tolist()]
        for name, gain in _compare(test_set).items():
            if gain.low is not None and gain.high is not None:
                covered[name] += gain.low <= truth[name].gain <= gain.high
    publish({name: count / runs for name, count in covered.items()}, out)


if __name__ == "__main__":
    main()
