"""Predict raw rows with a custom task on a table, such as a changed copy of `table_task.py`.

The rows pass through the task's own `data()`, so any change to their encoding applies as it did in training. What an
output means is inferred from the task's targets and its loss.
"""

from collections.abc import Callable, Sized
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.files import private_scratch
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.metrics.risks import find_scores, select_risk_outputs
from fedbucket.networks.pytorch.model_weights.weights import load_into
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.task import Task, load_task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.sums.link import predict_values
from fedbucket.tables.formats.made_up import MARKER
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats, range_ends
from fedbucket.tables.rows.writing import format_cells, write_cells

_TRIAL_SHARES = np.array([0.2, 0.5, 0.9])  # where the trial rows lie in each column's range
_TRIAL_SHIFT = 0.1  # on the target's scale from −1 to 1
_TOLERANCE = 1e-3
_USE_MODULE = "Compute its predictions yourself: fedbucket.load(FILE, TASK).module is the PyTorch module"
_NO_RISK_SCALE = Notice(
    "miscalibrated",
    "The task's loss does not estimate probabilities, so the predicted ones only rank the rows.",
)

Decode = Callable[[Tensor], Tensor]
"""Converts outputs of shape (n, width) to probabilities, shape (n, classes), or to values from −1 to 1, (n, 1)."""


@dataclass(frozen=True)
class TaskPredictor:
    """A task's module, as a function of parsed rows. `decode` is None if the meaning of its outputs is unknown."""

    table: Table
    task: Task
    module: Module
    decode: Decode | None

    def outputs(self, rows: Parsed) -> Floats:
        """Return class probabilities, shape (n, classes), or the predicted values of a regression, shape (n, 1)."""
        assert self.decode is not None, "`require_fitted` has refused such a model"
        row_count = len(next(iter(rows.values())))
        if row_count == 0:
            return np.empty((0, len(self.table.classes) or 1))
        batches = _run(self.task, self.module, self.table, rows, row_count)
        scores = [find_scores(output).reshape(len(targets), -1) for output, targets in batches]
        decoded: Floats = self.decode(torch.cat(scores).double()).numpy()
        if self.table.classes:
            return decoded
        low, high = range_ends(self.table.columns[self.table.target])
        return predict_values(self.table, low + (decoded + 1) * (high - low) / 2, rows)


@dataclass(frozen=True, eq=False, repr=False)
class OwnTableModel(TableModel):
    """The `TableModel` of a custom task. `obstacle` says why it cannot predict, if so."""

    predictor: TaskPredictor
    obstacle: str | None = None

    @property
    def module(self) -> Module:
        """The task's PyTorch module, in evaluation mode."""
        return self.predictor.module

    def require_fitted(self, source: str) -> None:
        super().require_fitted(source)
        if self.obstacle is not None:
            raise TaskError(f"{self.obstacle}. {_USE_MODULE}")

    def add_onnx_scores(self, graph: Any, parsed: dict[str, str]) -> str:
        raise TaskError("a custom task has no built-in ONNX form: use torch.onnx.export on the model's `module`")


def load_own_model(file: TableModelFile, weights: bytes, task_path: Path) -> OwnTableModel:
    """Return the table model of a task, with the weights of a file; raises TaskError if they do not match."""
    table = file.table
    with keep_generators():
        # With inclusion criteria, the task's data() would drop rows.
        task = load_task(task_path, table.model_copy(update={"include": {}}))
        module = task.model(seed=0)
    load_into(module, weights)
    module.eval()

    obstacle = None
    notices: tuple[Notice, ...] = ()
    try:
        decode, notices = _find_decoder(task, module, table)
    except TaskError as error:
        decode = None
        obstacle = str(error).rstrip(".")
    predictor = TaskPredictor(table, task, module, decode)
    return OwnTableModel(predictor, file.privacy, is_fitted=file.has_moved, obstacle=obstacle, notices=notices)


def _run(task: Task, module: Module, table: Table, inputs: Parsed, row_count: int) -> list[tuple[Any, Tensor]]:
    """Return the module's output and the targets for each batch of the rows; raises TaskError.

    data() needs a target, so each row gets a trial value. These values also show if the task recodes or reorders rows.
    """
    rows = {**inputs, table.target: _make_trial_values(table, table.target, row_count)}
    cells = {name: format_cells(table.columns[name], values) for name, values in rows.items()}
    if table.made_up:  # the task of a rehearsal reads only marked files
        cells = {MARKER: ["yes"] * row_count} | cells
    if table.person is not None:
        cells[table.person] = [f"person-{row}" for row in range(row_count)]
    with private_scratch() as scratch, keep_generators():
        file = scratch / "rows.csv"
        with file.open("w", encoding="utf-8", newline="") as out:
            write_cells(cells, out)
        dataset = task.data(str(file), "test")
        examples = 0 if dataset is None else len(cast(Sized, dataset))
        if dataset is None or examples != row_count:
            raise TaskError(
                f'{task.path}: expected data(source, "test") to give one example per row, got {examples} for '
                f"{row_count} rows"
            )
        batches = [(output, batch.targets) for batch, output in run_batches(task, module, dataset, "cpu")]
    if not _are_trial_targets(table, [targets for _, targets in batches], row_count):
        raise TaskError(f"{task.path}: data() gives other targets than the built-in table task, or in another order")
    return batches


def _make_trial_values(table: Table, name: str, row_count: int) -> Any:
    column = table.columns[name]
    if isinstance(column, Category):
        return np.arange(row_count) % len(column.levels)
    low, high = range_ends(column)
    return np.resize(low + _TRIAL_SHARES * (high - low), row_count)


def _find_decoder(task: Task, module: Module, table: Table) -> tuple[Decode, tuple[Notice, ...]]:
    """Try the task on a few rows, and return what its outputs mean; raises TaskError if that stays unknown."""
    row_count = max(len(_TRIAL_SHARES), len(table.classes))
    inputs = {name: _make_trial_values(table, name, row_count) for name in table.features}
    (output, targets), *_ = _run(task, module, table, inputs, row_count)
    scores = find_scores(output)
    if not isinstance(scores, Tensor):
        raise TaskError(f"{task.path}: expected a tensor from the model, got {type(scores).__name__}")

    width = scores.numel() // targets.numel()
    classes = len(table.classes)
    if classes == 2 and width <= 2:
        return _find_risk_decoder(task, output, targets)
    if width != (classes or 1):
        raise TaskError(f"{task.path}: expected {classes or 1} outputs per row, got {width}")
    if classes:
        gives_probabilities = task.has_own_loss and _are_probabilities(scores)
        return (torch.clone if gives_probabilities else partial(torch.softmax, dim=1)), ()
    if not LossProbe(task.loss, output, targets).estimates(targets, _TRIAL_SHIFT):  # it may be a logarithm
        raise TaskError(f"{task.path}: its loss is not smallest where the output equals the target")
    return torch.clone, ()


def _are_trial_targets(table: Table, batches: list[Any], row_count: int) -> bool:
    """Return whether the batches' targets are the trial values, as class indices or scaled to [−1, 1]."""
    if not all(isinstance(targets, Tensor) for targets in batches):
        return False
    actual = torch.cat([targets.flatten() for targets in batches]).double().numpy()
    if table.classes:
        expected = _make_trial_values(table, table.target, row_count)
    else:
        expected = np.resize(2 * _TRIAL_SHARES - 1, row_count)
    return len(actual) == row_count and np.allclose(actual, expected, atol=_TOLERANCE)


def _find_risk_decoder(task: Task, output: Any, targets: Tensor) -> tuple[Decode, tuple[Notice, ...]]:
    scale = None
    if select_risk_outputs(output, targets) is not None:
        scale = LossProbe(task.loss, output, targets).find_risk_scale()
    if scale is None:
        return partial(_pair_with_complement, _rank_as_risk), (_NO_RISK_SCALE,)
    return partial(_pair_with_complement, scale.to_risk), ()


def _rank_as_risk(scores: Tensor) -> Tensor:
    if scores.shape[1] == 1:
        return scores[:, 0].sigmoid()
    return scores.softmax(dim=1)[:, 1]


def _pair_with_complement(to_risk: Callable[[Tensor], Tensor], scores: Tensor) -> Tensor:
    risks = to_risk(scores).clamp(0, 1)
    return torch.stack([1 - risks, risks], dim=1)


def _are_probabilities(scores: Tensor) -> bool:
    totals = scores.sum(dim=1)
    return bool((scores >= 0).all() and ((totals - 1).abs() < _TOLERANCE).all())
