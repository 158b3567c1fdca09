"""Print the peak memory of two rounds in plain PyTorch, or in Flower's client without a transport. Prints JSON."""

import json
import re
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benchmarks.training import memory_task

_ROUNDS = 2


def read_memory(field: str) -> int:
    """Return this process's resident bytes: "VmRSS" now, or "VmHWM" at their peak."""
    (kibibytes,) = re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())
    return 1024 * int(kibibytes)


def print_peak(work: Callable[[], object]) -> None:
    """Print the resident bytes before `work`, which has imported its libraries, and their peak during it."""
    at_rest = read_memory("VmRSS")
    work()
    print(json.dumps({"at_rest": at_rest, "peak": read_memory("VmHWM")}))


def _train(model: nn.Module) -> None:
    inputs, labels = memory_task.draw_examples()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    for batch in torch.split(torch.arange(len(labels)), memory_task.BATCH_SIZE):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(inputs[batch]), labels[batch]))
        optimizer.step()


def _run_plain() -> None:
    model = memory_task.model()
    for _ in range(_ROUNDS):
        _train(model)


def _run_flower() -> None:
    """Follow Flower's PyTorch tutorial: load the message's arrays, train, and put the weights into a new record."""
    from flwr.app import ArrayRecord

    def answer(message: Any) -> Any:
        model = memory_task.model()
        model.load_state_dict(message.to_torch_state_dict())
        _train(model)
        return ArrayRecord(model.state_dict())

    record = ArrayRecord(memory_task.model().state_dict())
    for _ in range(_ROUNDS):
        record = answer(record)


if __name__ == "__main__":
    torch.optim.AdamW([torch.zeros(1)]).step()  # the first step imports PyTorch's compiler
    if sys.argv[1] == "flower":
        import_module("flwr.app")
        print_peak(_run_flower)
    else:
        print_peak(_run_plain)
