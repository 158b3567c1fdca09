"""A model of numbers and categories. The study scales the numbers, and leaves the codes as they are.

    round.train(Risk, make_dataset(frame), torch.nn.BCEWithLogitsLoss())

Take the codes from an agreed list, and never from the site's own rows.
"""

import pandas as pd
import torch
from torch import nn

WARD_CODES = {"surgery": 1, "medicine": 2}  # the same at every site; 0 is any other ward


class Risk(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.wards = nn.Embedding(3, 4)
        self.head = nn.Linear(2 + 4, 1)

    def forward(self, numbers: torch.Tensor, codes: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(torch.cat([numbers, self.wards(codes)], dim=1))
        return logits


def make_dataset(frame: pd.DataFrame) -> tuple[tuple[pd.DataFrame, pd.Series], pd.DataFrame]:
    """Return (inputs, targets). `forward` gets the two inputs by position."""
    codes = frame["ward"].map(WARD_CODES).fillna(0).astype(int)
    return (frame[["age", "weight"]], codes), frame[["died"]]
