"""Call a user's `scores`: a function of one example's output and target, or a dict of such functions by name."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from fedbucket.learners.kind import Functions
from fedbucket.networks.pytorch.data.collation import Batch, load_row
from fedbucket.networks.pytorch.data.hugging_face import call_on_output
from fedbucket.networks.pytorch.data.layouts import list_layouts
from fedbucket.networks.pytorch.data.structures import call_model, to_device, ungroup_rows
from fedbucket.networks.pytorch.per_example.model_state import ModelState
from fedbucket.networks.pytorch.user_task.task import Task, task_of
from fedbucket.protocol.errors import TaskError
from fedbucket.tables.rows.encoding import Floats

ScoreFunction = Callable[[Any, Any], Any]


def join_scores(scores: Any) -> ScoreFunction | None:
    """Return the argument `scores` as one function, or None for None; raises TaskError."""
    if isinstance(scores, Mapping) and scores and all(map(callable, scores.values())):
        return partial(_call_each, dict(scores))  # `ModelState` can reset the arguments of a partial
    if scores is not None and not callable(scores):
        raise TaskError(
            'scores: expected functions by name, such as {"dice": dice}, or one function scores(output, target) that '
            "returns numbers by name. Nothing was charged or sent"
        )
    function: ScoreFunction | None = scores
    return function


def _call_each(functions: Mapping[str, ScoreFunction], output: Any, target: Any) -> dict[str, Any]:
    return {name: call_on_output(function, output, target) for name, function in functions.items()}


def order_scores(values: Any, names: Sequence[str]) -> Floats:
    """Return a function's result in the agreed order. A single score needs no name. Raises for any other result."""
    if not isinstance(values, Mapping) and len(names) == 1:
        values = {names[0]: values}
    if not isinstance(values, Mapping) or set(values) != set(names):
        given = list(values) if isinstance(values, Mapping) else "no names"
        raise TaskError(f"expected the agreed scores {list(names)}, got {given}")
    return np.array([torch.as_tensor(values[name]).item() for name in names], np.float64)


def find_score_names(functions: Functions, source: str, device: str = "cpu") -> list[str]:
    """Return the names of a rehearsal's scores, from the first example that can be scored; raises TaskError."""
    if "scores" not in functions:
        return []
    task = replace(task_of(functions, version=""), path=Path("simulate()"))
    dataset = task.data(source, "train")
    assert dataset is not None, "every site of a rehearsal has examples"
    module = task.model(seed=0).to(device).eval()
    errors = []
    for index, _ in list_layouts(task, dataset):
        try:
            return _name_scores(task, module, to_device(load_row(task, dataset, index), device))
        except TaskError as error:
            errors.append(error)
    raise errors[0]


def _name_scores(task: Task, module: torch.nn.Module, example: Batch) -> list[str]:
    inputs, targets, _ = example
    with torch.no_grad(), ModelState(module, loss=task.module.scores).isolate(), task.blamed("scores()"):
        output = call_model(module, ungroup_rows(inputs))
        values = call_on_output(task.module.scores, output, ungroup_rows(targets))
    if isinstance(values, Mapping):
        return list(values)
    name = getattr(task.module.scores, "__name__", "")
    return [name if name.isidentifier() else "score"]
