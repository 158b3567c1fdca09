"""A task is the user's model and data, as a plain Python module that does not import fedbucket.

    def model() -> torch.nn.Module: ...
    def data(source: str, split: str) -> torch.utils.data.Dataset: ...      # split: "train", "validation" or "test"
    def loss(output, target) -> torch.Tensor: ...                           # optional, cross entropy by default
    def metrics(output, target) -> dict[str, float]: ...                    # optional, accuracy by default
    def train(model, source, round_) -> None: ...                           # optional: train `model` in place
    def collate(examples: list) -> batch: ...                               # optional: pad and stack a batch
    def scores(output, target) -> dict[str, float]: ...                     # optional: one example's private scores

`data` gives the same examples at each call, or None for a split that the source does not have. An example, and a batch,
is a pair (input, target) of tensors, dicts or tuples, or one dict with the key "labels", as in Hugging Face. A
module finds the federation's [table] as its global TABLE, before any of its code runs.

A model's *base* is its frozen part, such as the pretrained network under a trained adapter.
"""

import gc
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, cast
from weakref import WeakSet

import numpy as np
import torch
from torch.nn import Module
from torch.nn.parameter import is_lazy
from torch.utils.data import Dataset, Subset

from fedbucket.learners.built_in import BUILT_IN
from fedbucket.networks.pytorch.data.classes import LABELS, align_classes, default_loss, tally_rows
from fedbucket.networks.pytorch.data.hugging_face import call_on_output, is_data_collator, select_model_columns
from fedbucket.networks.pytorch.data.structures import is_list_of_dicts, list_leaves, list_tensors, to_device
from fedbucket.networks.pytorch.model_weights.tensor_digests import describe_unsupported
from fedbucket.networks.pytorch.standardize import find_standardize
from fedbucket.networks.pytorch.user_task.keras_models import has_keras_layers, new_keras_session
from fedbucket.networks.pytorch.user_task.repeated_warnings import show_warnings_once
from fedbucket.networks.pytorch.user_task.script_modes import default_to_device_of, resume_default_device
from fedbucket.networks.tasks.child_processes import ImportedTask, record_import, share_with_children
from fedbucket.networks.tasks.code import blame_task, read_task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import Table
from fedbucket.protocol.visible import escape_invisible

_DEFAULT_LOSS_DESCRIPTION = "cross entropy, the loss of a task without loss(output, target),"
_WORKER_PRELOAD = "fedbucket.networks.pytorch.worker_preload"
_MAX_DESCRIBED_PARTS = 4  # a longer list is described as a whole
_LARGE_BASE_BYTES = 2**24  # frozen weights above this size count as large
_large_models: WeakSet[Module] = WeakSet()  # the models with a large base that are still in memory
_keras_tasks: WeakSet[ModuleType] = WeakSet()  # the tasks that are known to build a Keras model

Loss = Callable[[Any, Any], torch.Tensor]
Load = Callable[[Path, Table | None], "Task"]  # a function like `load_task`


@dataclass(frozen=True)
class Task:
    """A loaded task; every method raises TaskError where the task's own code fails.

    Attributes:
        path: where its code is, for messages.
        module: the Python module with the task's functions.
        version: identifies the code. A checkpoint is resumed only with the same version.
        task_import: the code and modules that a spawned process needs to import the task. It is None if the task was
            given as functions instead of a file.
        template: the module that model() copies, if it is known to do only that. Its tensors must never be changed.
        has_batch_loss: whether a script trains by local epochs, so that its loss must not be split by example.
        device: where trials run the model, and where the loss gets its arguments, because it may hold tensors there,
            such as class weights. None leaves both in place.
    """

    path: Path
    module: ModuleType
    version: str = ""
    task_import: ImportedTask | None = field(default=None, compare=False, repr=False)
    template: Module | None = field(default=None, compare=False, repr=False)
    has_batch_loss: bool = False
    device: str | None = None

    def model(self, seed: int) -> Module:
        """Return the model with initial weights drawn from `seed`."""
        if _large_models:  # an earlier model with large frozen weights is still in memory
            gc.collect()  # hooks and adapters form reference cycles, which would keep old frozen weights in memory
        with self.blamed("model()"), resume_default_device():
            model = self._build(seed)
        if not isinstance(model, Module) and has_keras_layers(model):
            raise TaskError(f"{self.path}: model() uses Keras on another backend than PyTorch: set KERAS_BACKEND=torch")
        if not isinstance(model, Module):
            raise TaskError(f"{self.path}: model() returned {type(model).__name__}, expected a torch.nn.Module")
        tensors = (*model.named_parameters(), *model.named_buffers())
        lazy = [name for name, tensor in tensors if is_lazy(tensor)]
        if lazy:
            raise TaskError(
                f"{self.path}: model() has a lazy layer, whose weights {lazy[0]!r} have no size yet: specify its "
                "input size, as in Linear(64, 10) for LazyLinear(10)"
            )
        self._require_supported_state(model)
        trained = [weight for weight in model.parameters() if weight.requires_grad]
        floating_elements = sum(weight.numel() for weight in trained if weight.is_floating_point())
        if floating_elements == 0:
            raise TaskError(f"{self.path}: model() has no weights to train, expected at least one floating parameter")
        self._require_supported_base(model)
        standardize = find_standardize(model)
        if standardize is not None:
            standardize.warns_if_unfitted = False
        if has_large_base(model):
            _large_models.add(model)
        return model

    def _build(self, seed: int) -> Any:
        """Call the task's model(). A Keras model is built in a new Keras session, to get reproducible layer names.

        Only a built model shows that a task uses Keras, so such a task's first model is discarded and built again.
        """
        seed_torch(seed)
        if self.module not in _keras_tasks:
            model = self.module.model()
            if not has_keras_layers(model):
                return model
            _keras_tasks.add(self.module)
            del model
        with new_keras_session(seed):
            return self.module.model()

    def _require_supported_state(self, model: Module) -> None:
        """Raise TaskError if the state holds anything but tensors, or a trained weight of an unsupported type."""
        with self.blamed("the state_dict() of model()"):
            state = model.state_dict(keep_vars=True)
        for name, value in state.items():
            if not isinstance(value, torch.Tensor):
                raise TaskError(
                    f"{self.path}: the state_dict() of model() has {_describe(value)} as {escape_invisible(name)}, "
                    f"expected only tensors: use layers that are not quantised, and keep extra state in buffers"
                )
            if not value.requires_grad:
                continue
            reason = describe_unsupported(value)
            if reason:
                if value.is_complex():
                    remedy = "store torch.view_as_real() of it"
                else:
                    remedy = "convert it to one of these"
                raise TaskError(
                    f"{self.path}: the weight {escape_invisible(name)} of model() {reason}, expected a dense tensor of "
                    f"bfloat16, float16, float32 or float64: {remedy}"
                )

    def _require_supported_base(self, model: Module) -> None:
        """Raise TaskError if a frozen weight, or a buffer in `state_dict()`, has an unsupported type."""
        frozen = [(name, weight) for name, weight in model.named_parameters() if not weight.requires_grad]
        stored = model.state_dict(keep_vars=True)
        buffers = [(name, buffer) for name, buffer in model.named_buffers() if name in stored]
        for name, tensor in (*frozen, *buffers):
            reason = describe_unsupported(tensor)
            if reason:
                raise TaskError(
                    f"{self.path}: the frozen weight {escape_invisible(name)} of model() {reason}, expected a dense "
                    f"tensor of bfloat16, float16, float32, float64, integers or booleans: load the base in one of "
                    f"these"
                )

    def data(self, source: str, split: str, limit: int | None = None) -> Dataset[Any] | None:
        """Return the examples of a split, at most the first `limit`; None if the source has no such split."""
        call = f"data({source!r}, {split!r})"
        with self.blamed(call):
            dataset = self.module.data(source, split)
        if dataset is None:
            return None
        if not isinstance(dataset, Sized) or not hasattr(dataset, "__getitem__"):
            raise TaskError(
                f"{self.path}: data() returned {type(dataset).__name__}, expected a torch Dataset with a length"
            )
        self._require_numeric_pair(dataset, call)
        return take_first(cast(Dataset[Any], dataset), limit)

    @property
    def trains_itself(self) -> bool:
        """Whether the task trains the model itself, on data that it reads itself."""
        return hasattr(self.module, "train")

    def train(self, model: Module, source: str, round_: int) -> None:
        """Let the task train `model` in place."""
        with self.blamed("train()"):
            returned = self.module.train(model, source, round_)
        # Returning a wrapper of `model`, such as its compiled version, is harmless, because they share their
        # parameters.
        if isinstance(returned, Module) and not _have_common_parameter(returned, model):
            raise TaskError(
                f"{self.path}: train() returned another model, which would be ignored: train the given model in "
                "place, or copy the weights into it: model.load_state_dict(other.state_dict())"
            )

    @property
    def has_own_loss(self) -> bool:
        """Whether the task brings a loss of its own."""
        return hasattr(self.module, "loss")

    @property
    def loss(self) -> Loss:
        """The function loss(output, target), which returns a batch's mean loss.

        Private training uses `ModelState` to reset any state of the loss between examples. `ModelState` can find that
        state in the arguments of a `partial`, but not in a closure or a Python module, so this returns a `partial`.
        """
        return partial(self._call_loss, getattr(self.module, "loss", default_loss))

    def _call_loss(self, function: Loss, output: Any, target: Any) -> torch.Tensor:
        if self.device is not None:
            output, target = to_device((output, target), self.device)
        call = "loss()" if self.has_own_loss else _DEFAULT_LOSS_DESCRIPTION
        with self.blamed(call), show_warnings_once(), default_to_device_of(list_tensors(output)):
            loss = call_on_output(function, output, target)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise TaskError(
                f"{self.path}: loss() returned {_describe(loss)}, expected one number: the mean of the batch"
            )
        return loss

    @property
    def has_own_metrics(self) -> bool:
        """Whether the task brings metrics of its own."""
        return hasattr(self.module, "metrics")

    def metrics(self, output: Any, target: Any) -> Metrics:
        """Return the metrics of a whole split."""
        if not self.has_own_metrics:
            scores, labels = self.align_classes(output, target)
            correct, counted = tally_rows(scores, labels).sum(dim=0)
            return {"accuracy": (correct / counted).item()}
        with self.blamed("metrics()"):
            values = call_on_output(self.module.metrics, output, target)
            if not isinstance(values, Mapping):
                raise TaskError(
                    f'{self.path}: metrics() returned {_describe(values)}, expected numbers by name: {{"mse": 0.25}}'
                )
            return {str(name): float(value) for name, value in values.items()}

    def align_classes(self, output: Any, target: Any, predicts_next: bool = False) -> tuple[torch.Tensor, torch.Tensor]:
        """Return class scores (n, classes, …) and labels (n, …). Raises TaskError for other kinds of output."""
        aligned = align_classes(output, target, predicts_next)
        if aligned is None:
            raise TaskError(
                f"{self.path}: has no metrics(), and accuracy, the default, takes outputs of shape (n, classes) and "
                f"targets of shape (n,); got {_describe(output)} and {_describe(target)}: add metrics(output, target), "
                'which returns numbers by name, {"mse": 0.25}'
            )
        return aligned

    @property
    def has_own_collate(self) -> bool:
        """Whether the task makes its batches itself."""
        return callable(getattr(self.module, "collate", None))

    def collate(self, examples: Sequence[Any]) -> tuple[Any, Any]:
        """Return the inputs and the targets that the task's collate() makes of examples."""
        if is_data_collator(self.module.collate):
            examples = [select_model_columns(example) for example in examples]
        with self.blamed("collate()"), resume_default_device():
            return self.split_example(self.module.collate(list(examples)), "collate()")

    def split_example(self, example: Any, call: str) -> tuple[Any, Any]:
        """Split an example or a batch into (input, target).

        For a dict with the key "labels", the whole dict is the input and its labels are the target.

        Args:
            call: the task's function that made the example, for the error message.
        """
        if isinstance(example, Mapping) and LABELS in example:
            return dict(example), example[LABELS]
        if not self.has_own_collate and is_list_of_dicts(example):
            raise TaskError(
                f"{self.path}: {call} gave a list of dicts as one example, such as several crops of a scan, expected a "
                "tuple (input, target). Add a collate(examples) that stacks the dicts into a batch (inputs, targets)"
            )
        if not isinstance(example, tuple | list) or len(example) != 2:
            raise self._make_pair_error(example, call)
        inputs, target = example
        if isinstance(inputs, Mapping):
            inputs = dict(inputs)
        return inputs, target

    def _require_numeric_pair(self, dataset: Any, call: str) -> None:
        """Raise TaskError unless some example is a pair of numeric values. The error describes the first example."""
        if not len(dataset) or self.has_own_collate:  # a custom collate() may accept examples of any form
            return None
        first_error = None
        for index in range(len(dataset)):
            try:
                return self._check_example(dataset, index, call)
            except TaskError as error:  # one example must not stop a private site
                first_error = first_error or error
        assert first_error is not None, "every example has failed"
        raise first_error

    def _check_example(self, dataset: Any, index: int, call: str) -> None:
        with self.blamed(call):
            example = select_model_columns(dataset[index])
        leaves = list_leaves(self.split_example(example, call))
        if not all(map(_is_numeric, leaves)):
            raise self._make_pair_error(example, call)

    def _make_pair_error(self, example: Any, call: str) -> TaskError:
        return TaskError(
            f"{self.path}: {call} gave a first example of {_describe(example)}, expected a pair (input, target), each "
            f'a tensor, an array or a number, or a dict or tuple of them; or one dict with "{LABELS}". Other examples '
            "need a collate(examples) that returns such a batch"
        )

    @contextmanager
    def blamed(self, call: str) -> Iterator[None]:
        """Return a context that wraps any error of the task's code in a TaskError with the task's line number.

        Processes that the code starts in it, such as a DataLoader's workers, can import the task.

        Args:
            call: the running code as the message names it, such as "model()".
        """
        with blame_task(self.path, call), share_with_children(self.task_import):
            yield


def has_large_base(module: Module) -> bool:
    """Return whether a module's frozen weights are so large that no spare copy of it should stay in memory."""
    frozen = (weight for weight in module.parameters() if not weight.requires_grad)
    frozen_bytes = sum(weight.numel() * weight.itemsize for weight in frozen)
    return frozen_bytes > _LARGE_BASE_BYTES


def seed_torch(seed: int) -> None:
    """Seed torch. Without a GPU, skip the milliseconds that `torch.manual_seed` spends preparing for one."""
    if torch.accelerator.is_available():
        torch.manual_seed(seed)
    else:
        torch.default_generator.manual_seed(seed)


def take_first(dataset: Dataset[Any], limit: int | None) -> Dataset[Any]:
    """Return at most the first `limit` examples."""
    if limit is not None and len(cast(Sized, dataset)) > limit:
        return Subset(dataset, range(limit))
    return dataset


def load_task(path: Path, table: Table | None = None, approved_sha256: str | None = None) -> Task:
    """Return the task in the Python file or folder `path`; raises TaskError.

    Args:
        table: the agreed [table] of the federation, if it has one.
        approved_sha256: the digest that the task's code must have, if any.
    """
    if not path.exists():
        raise TaskError(f"{path}: no such file; expected a Python file with model() and data(), as `task` names it")
    if table is None and path in BUILT_IN.values():
        raise TaskError(f"{path}: the built-in task needs the section [table] in federation.toml, and there is none")
    source = read_task(path, "model() and data()", approved_sha256)
    module = source.create_module(table)
    task = Task(source.path, module, source.sha256)
    with task.blamed("importing it"):
        source.run(module)
    missing = [name for name in ("model", "data") if not callable(getattr(module, name, None))]
    if missing:
        raise TaskError(f"{path}: expected functions model() and data(); {' and '.join(missing)} missing")
    return replace(task, task_import=record_import(source, table, module, _WORKER_PRELOAD))


def task_of(functions: Mapping[str, Callable[..., Any]], version: str) -> Task:
    """Return the task that is made of `functions`, by the names that they have in a task's file; raises TaskError.

    Args:
        version: identifies the code for checkpoints.
    """
    missing_names = {"model", "data"} - set(functions)
    unknown_names = set(functions) - {"model", "data", "loss", "metrics", "train", "collate", "scores"}
    if missing_names or unknown_names:
        raise TaskError(
            'tasks: expected the functions "model" and "data" and, where the defaults do not fit, "loss", "metrics", '
            f'"scores", "collate" or "train", got {sorted(functions)}'
        )
    not_callable = [name for name, function in functions.items() if not callable(function)]
    if not_callable:
        raise TaskError(
            f"tasks: expected functions, got {_describe(functions[not_callable[0]])} as {not_callable[0]!r}"
        )
    module = ModuleType("tasks")
    module.__dict__.update(functions)
    code = getattr(functions["data"], "__code__", None)  # a class or a partial function has no code object
    return Task(Path(code.co_filename if code else "tasks"), module, version)


def _have_common_parameter(model: Module, other: Module) -> bool:
    ids = {id(parameter) for parameter in model.parameters()}
    return any(id(parameter) in ids for parameter in other.parameters())


def _is_numeric(value: Any) -> bool:
    return isinstance(value, torch.Tensor | np.ndarray | np.number | int | float)


def _describe(value: Any) -> str:
    """Describe a value's type and shape, but not its content, which may be patient data."""
    if isinstance(value, torch.Tensor):
        return f"a tensor of shape {tuple(value.shape)}"
    if isinstance(value, tuple | list) and len(value) <= _MAX_DESCRIBED_PARTS:
        return f"({', '.join(map(_describe, value))})"
    type_name = type(value).__name__
    article = "an" if type_name[0] in "aeiouAEIOU" else "a"
    return f"{article} {type_name}"
