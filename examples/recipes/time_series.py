"""Protect each person's whole time series, by cutting its sliding windows in `collate`.

    round.train(model, group_by_person(readings, ids), loss, collate=collate)

Declare the number of persons as the site's number of examples.
"""

import torch

WINDOW = 25  # 24 inputs and one target


def group_by_person(readings: torch.Tensor, ids: torch.Tensor) -> list[torch.Tensor]:
    """Return one example per person. Each person needs at least `WINDOW` readings, in the order of time."""
    return [readings[ids == person] for person in torch.unique(ids)]


def collate(examples: list[torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return all windows' inputs, shape (windows, 24), and their targets, shape (windows, 1)."""
    windows = torch.cat([series.unfold(0, WINDOW, 1) for series in examples])
    return windows[:, :-1], windows[:, -1:]
