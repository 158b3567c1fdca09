"""The estimate of a round's computing time, on a clock that only the task's own work advances."""

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset

from fedbucket.networks.pytorch.checks.round_time import RoundTimer
from fedbucket.protocol.errors import TaskError
from tests.support.neural.tasks import make_task, study
from tests.support.settings import client_settings, federation_settings

ROWS = 5000


class SlowRows:
    """Rows that take `seconds` each to read on the simulated clock. `draw()` is added to each row, as augmentation."""

    def __init__(self, draw=lambda: 0.0, seconds=0.01):
        self.draw = draw
        self.seconds = seconds
        self.reads = 0

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        self.reads += 1
        label = index % 2
        inputs = torch.full((2,), label + float(self.draw()))
        return inputs, label


def estimate(rows, settings):
    def clock():
        return rows.seconds * rows.reads

    task = make_task(model=lambda: torch.nn.Linear(2, 2), data=lambda *_: rows)
    timer = RoundTimer(task, settings, client_settings("alder", settings), clock)
    return timer.estimate(lambda: rows)


@pytest.mark.parametrize(
    ("privacy", "train", "passes"),
    [("example", {}, 2), ("dp-sgd", {"local_epochs": 3}, 3), ("none", {"local_epochs": 4, "batch_size": 8}, 4)],
)
def test_a_small_sample_predicts_the_passes_of_a_round(privacy, train, passes):
    """A full-batch round ("example") makes two passes: one for the digest of the rows, and one for the gradient."""
    rows = SlowRows()
    estimated = estimate(rows, study(privacy, ROWS, **train))
    assert estimated.seconds == pytest.approx(passes * ROWS * rows.seconds, rel=0.12)
    assert rows.reads < ROWS / 10


@pytest.mark.parametrize(("declared", "passes"), [(ROWS, 3), (2 * ROWS, 3.5)])
def test_the_repeats_of_a_small_site_count(declared, passes):
    train = {"optimizer": "adamw", "batch_size": 8, "moment_weights": True, "fedavg_version": 3}
    roster = [{"id": "alder", "examples": declared}, {"id": "birch", "examples": 5 * ROWS}]
    rows = SlowRows()
    estimated = estimate(rows, federation_settings(train=train, client=roster))
    assert estimated.seconds == pytest.approx(passes * ROWS * rows.seconds, rel=0.05)


@pytest.mark.parametrize(
    ("rows", "rounds", "note"),
    [
        # Resuming needs the same rows again. fedbucket can seed any generator but one that each row creates.
        (SlowRows(lambda: torch.rand(())), 3, None),
        (SlowRows(np.random.default_rng(0).random), 3, None),
        (SlowRows(lambda: np.random.default_rng().random()), 3, "restarts instead of resuming"),
        (SlowRows(seconds=0.1), 3, "reads all rows before it resumes"),  # reading takes 500 s
        (SlowRows(), 100, "privacy.sampling_probability"),  # over so many rounds, sampling saves much time
    ],
)
def test_slow_or_unresumable_full_batch_gets_a_note(rows, rounds, note):
    notes = estimate(rows, study("example", ROWS, rounds)).notes
    if note:
        assert len(notes) == 1
        assert note in notes[0]
    else:
        assert len(notes) == 0


def test_an_error_in_the_trial_is_blamed_on_the_task():
    """After a TaskError a site continues without an estimate, whereas any other error would stop its check."""

    class TooLarge(torch.nn.Linear):
        def forward(self, inputs):
            raise MemoryError

    rows = TensorDataset(torch.zeros(4, 2), torch.zeros(4).long())
    settings = study("example", len(rows))
    task = make_task(model=lambda: TooLarge(2, 2), data=lambda *_: rows)
    timer = RoundTimer(task, settings, client_settings("alder", settings), clock=lambda: 0.0)
    with pytest.raises(TaskError, match="training raised MemoryError"):
        timer.estimate(lambda: rows)
