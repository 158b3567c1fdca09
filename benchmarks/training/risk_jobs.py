"""Data for FedAvg at sites that fit very differently: the starter of `fedbucket new`, and unequal event rates.

In the jobs with event rates, five sites have 2 to 50 % events, and the test set is their mixture.
"""

from collections.abc import Iterator
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import torch
from torch import Tensor

from benchmarks.training.small_jobs import Rows, encode, read_table
from fedbucket.studies.create import new_federation
from fedbucket.studies.create import task as starter_task

_EVENT_RATES = (0.02, 0.04, 0.06, 0.1, 0.5)
_SIZE_FACTORS = (3.0, 1.0, 0.4, 0.3, 0.3)


def read_starter() -> tuple[dict[str, Rows], Rows]:
    """Return the training rows of the starter's hospitals, and its test set."""

    def read(file: Path, split: str) -> Rows:
        inputs, labels = starter_task.data(str(file), split)[:]  # type: ignore[index]
        return inputs, labels

    with TemporaryDirectory() as folder:
        new_federation(Path(folder, "demo"), epsilon=None, masked=False)
        data = Path(folder, "demo", "data")
        sites = {file.stem: read(file, "train") for file in sorted(data.glob("hospital-*.csv"))}
        return sites, read(data / "test.csv", "test")


def read_credit() -> Rows:
    """Return modeldata's loans (Belanche), with the label 1 for a bad one."""
    frame = read_table("modeldata", "credit_data").dropna()
    is_bad = frame.pop("Status") == "bad"
    return encode(frame, is_raw=False), torch.tensor(is_bad.to_numpy()).long()


def divide_by_event_rate(
    rows: Rows, site_size: int, test_size: int, seed: int, *, is_unequal: bool = False
) -> tuple[dict[str, Rows], Rows]:
    """Return each site's examples, and the test set. The label 1 is the event.

    Args:
        is_unequal: whether the sites with more events are smaller. `site_size` is then their mean size.
    """
    sizes = [round(factor * site_size) if is_unequal else site_size for factor in _SIZE_FACTORS]
    inputs, labels = rows
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
    unused: list[Iterator[int]] = [iter(order[labels[order] == label].tolist()) for label in (0, 1)]

    def draw(size: int, rate: float) -> Rows:
        chosen = [next(unused[number < round(rate * size)]) for number in range(size)]
        return inputs[chosen], labels[chosen]

    sites = {f"site-{number}": draw(sizes[number], rate) for number, rate in enumerate(_EVENT_RATES)}
    return sites, draw(test_size, fmean(_EVENT_RATES, sizes))


def score_event_ratio(output: Tensor, labels: Tensor) -> float:
    """Return the predicted over the observed events, for an output with two classes."""
    return float(output.softmax(dim=1)[:, 1].sum() / labels.sum())
