"""One validation row less moves the number of right answers by 1 at most, under weights that magnify last bits."""

import json
from pathlib import Path
from types import SimpleNamespace

from torch import Tensor, nn
from torch.utils.data import TensorDataset

from fedbucket.learners.neural.per_example.slots import Slots
from fedbucket.learners.neural.task import Task
from fedbucket.learners.neural.training import count_correct
from tests.security.regressions.neighbours import compared

TASK = Task(Path("task.py"), SimpleNamespace())  # type: ignore[arg-type]


def right_answers(model: nn.Module, x: Tensor, y: Tensor, slots: Slots) -> int:
    """Return the number that noise is put on."""
    return count_correct(TASK, model, TensorDataset(x, y), "cpu", slots)


if __name__ == "__main__":
    print(json.dumps(compared("count", right_answers)))
