"""Removing a validation row changes the number of correct predictions by at most 1, even with amplified rounding."""

import json
from pathlib import Path
from types import SimpleNamespace

from torch import Tensor, nn
from torch.utils.data import TensorDataset

from fedbucket.client.privacy.secret_slots import Slots
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.networks.pytorch.user_task.task import Task
from tests.security.regressions.neighbours import compare_neighbours

TASK = Task(Path("task.py"), SimpleNamespace())  # type: ignore[arg-type]


def correct_count(model: nn.Module, x: Tensor, y: Tensor, slots: Slots) -> int:
    """Return the number of correct predictions, before noise is added."""
    return count_correct(TASK, model, TensorDataset(x, y), "cpu", slots)


if __name__ == "__main__":
    print(json.dumps(compare_neighbours("count", correct_count)))
