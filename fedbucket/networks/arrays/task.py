"""A NumPy task: a plain Python module that trains named arrays with any library.

    def initial_weights() -> dict[str, np.ndarray]: ...
    def train(weights, source, config) -> dict[str, np.ndarray]: ...
    def evaluate(weights, source, split) -> tuple[dict[str, float], int] | None: ...   # optional: metrics, rows
    def load_model(weights) -> Any: ...                                                # optional: for fedbucket.load

Before the module's code runs, its global variable TABLE is set to the study's [table] settings.
"""

import random  # noqa: TID251 - seeded for the task; nothing is drawn here
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import isfinite
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np

from fedbucket.learners.results.scores import Scores
from fedbucket.networks.arrays.weights import Weights, as_weights, conform_weights, list_non_finite
from fedbucket.networks.tasks.child_processes import ImportedTask, record_import, share_with_children
from fedbucket.networks.tasks.code import blame_task, derive_seed, read_task
from fedbucket.networks.tasks.tensor_roles import list_untrained
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from fedbucket.protocol.moment_weights import mark_own_training
from fedbucket.protocol.public import make_buffer_metadata
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.weights import layout

_REQUIRED = ("initial_weights", "train")
_OPTIONAL = ("evaluate", "load_model")
_SEED_RANGE = 2**32  # the range that NumPy's global generator and scikit-learn accept


@dataclass(frozen=True)
class ArrayTask:
    """A loaded NumPy task. Every method raises TaskError if the task's code fails or returns the wrong thing.

    Attributes:
        path: where its code is, for messages.
        task_import: the code and modules that a spawned process needs to import the task. It is None if the task was
            given as functions instead of a file.
    """

    path: Path
    module: ModuleType
    task_import: ImportedTask | None = field(default=None, compare=False, repr=False)

    def initial_weights(self, seed: int) -> Weights:
        """Return the weights of global model 0, for the federation's `train.seed`."""
        _seed_globals(derive_seed(seed, "initial weights") % _SEED_RANGE)
        with self.running("initial_weights()"):
            weights = as_weights(self.module.initial_weights(), f"{self.path}: initial_weights()")
        if not layout.count_floating(weights):
            raise TaskError(f"{self.path}: initial_weights() has nothing to train: expected a floating-point array")
        non_finite = list_non_finite(weights)
        if non_finite:
            raise TaskError(f"{self.path}: initial_weights() returned NaN or infinity in {non_finite}")
        return weights

    @cached_property
    def template(self) -> Weights:
        """Arrays with the names, order, shapes and dtypes of the task's weights. Each is a view of a single zero."""
        weights = self.initial_weights(seed=0)
        return {name: np.broadcast_to(np.zeros((), array.dtype), array.shape) for name, array in weights.items()}

    def read_weights(self, model: bytes) -> Weights:
        """Return the weights in a model file, in the task's order and dtypes."""
        return conform_weights(
            layout.load(model),
            self.template,
            f"{self.path}: the global model does not match the arrays of initial_weights()",
            "a study's model cannot change: use the original task, or start a new study",
        )

    def train(self, weights: Weights, source: str, settings: FederationSettings, client: str, round_: int) -> Weights:
        """Return the weights after one round of local training. `weights` is not changed."""
        seed = derive_seed(settings.train.seed, client, round_) % _SEED_RANGE
        train = settings.train.for_round(round_, settings.rounds)
        config = {name: getattr(train, name) for name in type(train).model_fields}
        config |= {"round": round_, "seed": seed}
        _seed_globals(seed)
        with self.running("train()"):
            trained = as_weights(self.module.train(_copy(weights), source, config), f"{self.path}: train()")
            return conform_weights(
                trained,
                weights,
                f"{self.path}: train() returned other arrays than it was given",
                "return every array under its name and in its shape",
            )

    @property
    def can_evaluate(self) -> bool:
        """Whether the task has an evaluate()."""
        return callable(getattr(self.module, "evaluate", None))

    def evaluate(self, weights: Weights, source: str, split: str) -> tuple[Metrics, int] | None:
        """Return the metrics and the row count of "validation" or "test"; None if there are no such rows."""
        if not self.can_evaluate:
            return None
        with self.running(f"evaluate(weights, {source!r}, {split!r})"):
            match self.module.evaluate(_copy(weights), source, split):
                case None | (_, 0):  # no result, or a result for 0 rows
                    return None
                case (Mapping() as metrics, int() | np.integer() as rows) if rows > 0:
                    return {str(name): float(value) for name, value in metrics.items()}, int(rows)
        raise TaskError(
            f"{self.path}: evaluate() must return the metrics and the number of rows, such as "
            '({"accuracy": 0.9}, 120), or None'
        )

    def score(self, weights: Weights, source: str, split: str) -> Scores | None:
        """Return the finite metrics of `evaluate`. They have no intervals, as only the task sees single rows."""
        evaluation = self.evaluate(weights, source, split)
        if evaluation is None:
            return None
        metrics, rows = evaluation
        return Scores(rows=rows, metrics={name: value for name, value in metrics.items() if isfinite(value)})

    def load_model(self, model: bytes) -> Any:
        """Pass a model file's arrays to the task's load_model(). If the task has none, return the arrays by name."""
        weights = _copy(self.read_weights(model))
        with self.running("load_model()"):
            if hasattr(self.module, "load_model"):
                return self.module.load_model(weights)
            return weights

    def check_privacy_settings(self, settings: FederationSettings) -> None:
        """Raise UnsupportedModel for settings that need a bound on the effect of one row."""
        if settings.guarantee is not None and settings.guarantee.unit != "client":
            raise UnsupportedModel(
                f'{self.path}: privacy.unit = "{settings.guarantee.unit}" must bound the effect of one row, which is '
                'impossible in a NumPy task\'s own train(): set mechanism = "ornstein-uhlenbeck" and unit = "client", '
                "which protects the update as a whole, or use a PyTorch task or a table model"
            )

    @contextmanager
    def running(self, call: str) -> Iterator[None]:
        """Return a context for the task's code, which wraps its errors in TaskError, and lets its workers import it.

        Any `numpy.seterr` call of the task is undone afterwards. Otherwise fedbucket's clipping of the update could
        raise a floating-point error. That failure would depend on private data, and the parent would notice it.
        """
        with blame_task(self.path, call), share_with_children(self.task_import), np.errstate(**np.geterr()):
            yield


def load_array_task(path: Path, table: Table | None = None, approved_sha256: str | None = None) -> ArrayTask:
    """Return the NumPy task in a file or folder; raises TaskError, also if its digest is not `approved_sha256`."""
    source = read_task(path, "initial_weights() and train()", approved_sha256)
    module = source.create_module(table)
    task = ArrayTask(source.path, module)
    with task.running("importing it"):
        source.run(module)
    missing = [name for name in _REQUIRED if not callable(getattr(module, name, None))]
    if missing:
        raise TaskError(f"{path}: expected functions initial_weights() and train(); {' and '.join(missing)} missing")
    return replace(task, task_import=record_import(source, table, module))


def array_task_of(functions: Mapping[str, Callable[..., Any]]) -> ArrayTask:
    """Return the NumPy task that is made of `functions`, named as in a task file; raises TaskError."""
    missing_names = set(_REQUIRED) - set(functions)
    unknown_names = set(functions) - {*_REQUIRED, *_OPTIONAL}
    if missing_names or unknown_names or not all(map(callable, functions.values())):
        raise TaskError(
            'tasks: expected the functions "initial_weights" and "train", and optionally "evaluate" and "load_model", '
            f"got {sorted(functions)}"
        )
    module = ModuleType("tasks")
    module.__dict__.update(functions)
    code = getattr(functions["train"], "__code__", None)
    return ArrayTask(Path(code.co_filename if code else "tasks"), module)


def dump_initial_model(task: ArrayTask, settings: FederationSettings, given: Weights | None = None) -> bytes:
    """Return global model 0, from the `given` weights or else from the task's initial weights.

    Given arrays with the names arr_0, arr_1 and so on are matched to the task's weights in order.

    Raises:
        TaskError: the task failed, or the given weights are another model's.
        UnsupportedModel: clients would refuse these settings.
    """
    task.check_privacy_settings(settings)
    weights = task.initial_weights(settings.train.seed)
    if given is not None:
        numbered = {f"arr_{index}": name for index, name in enumerate(weights)}
        are_given_numbered = given.keys() == numbered.keys()
        # If the task itself uses the numbered names, match by name, because its order may differ.
        if are_given_numbered and given.keys() != weights.keys():
            given = {name: given[numbered_name] for numbered_name, name in numbered.items()}
        problem = f"the given weights are not those of initial_weights() in {task.path}"
        weights = conform_weights(given, weights, problem, "expected a file with the same names and shapes")
        non_finite = list_non_finite(weights)
        if non_finite:
            # The given weights were finite when their file was read, so the conversion above has overflowed.
            raise TaskError(f"{problem}: {non_finite} are too large for their dtype")
    # Record the untrained arrays, such as running statistics, so that they are averaged without the server optimizer.
    buffer_metadata = make_buffer_metadata(settings, list_untrained(settings, weights))
    metadata = {"federation": settings.name, "round": "0"} | buffer_metadata | mark_own_training(settings)
    return layout.dump(weights, metadata)


def _seed_globals(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed)  # noqa: TID251


def _copy(weights: Weights) -> Weights:
    return {name: array.copy() for name, array in weights.items()}
