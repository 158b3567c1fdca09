"""The task `task = "statistics"`, whose single round counts the rows in every bin.

The model is the vector of all counts. The gradient of a row's loss is −1 in each of its bins, and 0 elsewhere, so the
mean gradient is −counts / rows. One full-batch step from 0, with the total declared rows as its learning rate,
therefore yields the counts. Clipping and noise work as in any other round.
"""

import torch
from torch.utils.data import Dataset, TensorDataset

from fedbucket.learners.superseded.fixed_histograms import row_bins, total
from fedbucket.protocol.settings import Table

TABLE: Table  # the agreed [table], which the loader sets before it runs this file


class Counts(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.counts = torch.nn.Parameter(torch.zeros(total(TABLE)))

    def forward(self, bins: torch.Tensor) -> torch.Tensor:
        return self.counts[bins].sum(dim=1)


def model() -> torch.nn.Module:
    return Counts()


def data(source: str, split: str) -> Dataset[tuple[torch.Tensor, ...]] | None:
    """Return the bins of the training rows. Any other split gives None, because nothing is evaluated."""
    if split != "train":
        return None
    bins = torch.from_numpy(row_bins(source, TABLE))
    return TensorDataset(bins, torch.zeros(len(bins)))


def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return -output.mean()
