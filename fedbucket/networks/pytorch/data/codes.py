"""Find the frames and series that a model or its loss needs as integers: codes, indices and class labels.

One missing value makes pandas store a whole column as floats. If that decided a tensor's dtype, one example could make
the model fail on all others, and so change a private update by more than the clip norm. The model decides instead, in
*trials* on synthetic rows. A *part* is one tensor of an example, and is identified by its position in `list_tensors`.

All candidate parts start as floats. While a trial fails, the search changes the types that let it run further. A trial
records which parts reach the failing call, so the search stays short however many parts there are.
"""

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import combinations, islice, product
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedbucket.networks.pytorch.data.collation import collate_examples
from fedbucket.networks.pytorch.data.structures import call_model, list_tensors, map_tensors, to_device
from fedbucket.networks.pytorch.per_example.general_path import GeneralPath
from fedbucket.networks.pytorch.per_example.non_raising import ValueCheck
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.loss_probe import takes_class_labels
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

Parts = frozenset[int]

_TRIAL_KEY = b"codes"
_FILL_VALUES = (1, 0)  # whole numbers, so that only a part's type can make a difference
_MAX_PAIRS = 64


class Trial(NamedTuple):
    """The outcome of running the model and the loss on synthetic rows.

    Attributes:
        integers: the candidate parts that were int64.
        calls: the number of torch calls that succeeded.
        suspects: the parts that reached the last call with an argument from the example.
        output: the model's output; None unless the trial passed.
    """

    integers: Parts
    has_passed: bool
    calls: int = 0
    suspects: Parts = frozenset()
    output: Any = None


class _Tracer(TorchFunctionMode):
    """Counts the torch calls that succeed, and tracks the parts from which each tensor derives."""

    def __init__(self, parts: Sequence[Tensor]) -> None:
        super().__init__()
        self.calls = 0
        self.suspects: Parts = frozenset()
        # Each entry holds its tensor, so that no other tensor can get the same id.
        self._sources = {id(part): (part, frozenset([position])) for position, part in enumerate(parts)}

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        sources = frozenset().union(*map(self._find_sources, list_tensors((args, kwargs))))
        self.suspects = sources or self.suspects
        try:
            result = function(*args, **kwargs)
        except Exception:  # noqa: BLE001 - raised again, unless a made-up code was only out of range
            args, kwargs = map_tensors(self._zero_codes, (args, kwargs))
            result = function(*args, **kwargs)
        self.calls += 1
        for tensor in list_tensors(result):
            self._sources[id(tensor)] = (tensor, sources)
        return result

    def _find_sources(self, tensor: Tensor) -> Parts:
        _, sources = self._sources.get(id(tensor), (tensor, frozenset()))
        return sources

    def _zero_codes(self, tensor: Tensor) -> Tensor:
        is_code = not tensor.is_floating_point() and self._find_sources(tensor)
        return torch.zeros_like(tensor) if is_code else tensor


class _Trials:
    """Runs a task's model and loss on rows like those of `tensors`, without leaving a trace in either."""

    def __init__(self, task: Task, tensors: Any) -> None:
        self._task = task
        self._tensors = tensors
        self._module = task.model(seed=0).to(task.device).eval()
        self._device = next(self._module.parameters()).device
        self._general = GeneralPath(self._module, task.loss)

    def run(self, integers: Parts, rows: int, fill: int) -> Trial:
        parts = []
        for position, tensor in enumerate(list_tensors(self._tensors)):
            dtype = torch.int64 if position in integers else tensor.dtype
            parts.append(tensor.new_full(tensor.shape[1:], fill, dtype=dtype))
        remaining = iter(parts)
        example = map_tensors(lambda _: next(remaining), self._tensors)
        tracer = _Tracer(parts)
        try:
            with self.isolate(), tracer:
                (batch,) = collate_examples(self._task, [example] * rows)
                inputs, targets = to_device((batch.inputs, batch.targets), self._device)
                output = call_model(self._module, inputs)
                self._task.loss(output, targets)
        except Exception, SystemExit:  # noqa: BLE001 - whatever the task raises
            return Trial(integers, has_passed=False, calls=tracer.calls, suspects=tracer.suspects)
        return Trial(integers, has_passed=True, output=output)

    @contextmanager
    def isolate(self) -> Iterator[None]:
        """Undo the block's effects, and catch an invalid code before it reaches a GPU."""
        with self._general.isolate(_TRIAL_KEY), warnings.catch_warnings(action="ignore"), ValueCheck():
            yield


def find_codes(task: Task, tensors: Any, candidates: Sequence[int], labels: int | None = None) -> Trial:
    """Return a trial with the fewest integers that pass or, if none do, the trial that ran furthest.

    No value of an example is read.

    Args:
        tensors: the nested tensors of a data set, with one example per row.
        candidates: the parts that may become integers. They are floating-point in `tensors`.
        labels: a candidate that also becomes integers if the loss compares it with class scores.
    """
    with torch.inference_mode(mode=False), torch.enable_grad(), keep_generators():
        try:
            trials = _Trials(task, tensors)
        except TaskError:  # later checks explain a model that cannot be built
            return Trial(frozenset(), has_passed=False)
        failures = []
        row_counts = (2, 1) if task.has_batch_loss else (1, 2)  # a loss may compare rows, or accept only one
        for rows, fill in product(row_counts, _FILL_VALUES):
            run = partial(trials.run, rows=rows, fill=fill)
            trial = _search(run, frozenset(candidates))
            if not trial.has_passed:
                failures.append(trial)
                continue
            if labels is None or labels in trial.integers:
                return trial
            with trials.isolate():
                has_classes = takes_class_labels(task, trial.output)
            if has_classes and run(trial.integers | {labels}).has_passed:
                return trial._replace(integers=trial.integers | {labels})
            return trial
    return max(failures, key=lambda failure: failure.calls)


def _search(run: Callable[[Parts], Trial], candidates: Parts) -> Trial:
    trial = run(frozenset())
    while not trial.has_passed:
        attempts = map(run, _list_changes(trial, candidates))
        further = next((attempt for attempt in attempts if attempt.has_passed or attempt.calls > trial.calls), None)
        if further is None:
            return trial
        trial = further

    if len(trial.integers) > 1:  # with none, the first trial has failed
        for part in sorted(trial.integers):
            with_fewer = run(trial.integers - {part})
            if with_fewer.has_passed:
                trial = with_fewer
    return trial


def _list_changes(failure: Trial, candidates: Parts) -> Iterator[Parts]:
    """Yield the sets of integers to try after a failure, the likeliest first."""
    suspects = failure.suspects & candidates
    for part in sorted(suspects, reverse=True):  # the targets come last, and are integers most often
        yield failure.integers ^ {part}
    if len(suspects) > 1:  # stacked parts are integers only if all of them are
        yield failure.integers | suspects
    for part in sorted(candidates - suspects):
        yield failure.integers ^ {part}
    for pair in islice(combinations(sorted(candidates), 2), _MAX_PAIRS):
        yield failure.integers ^ set(pair)


def list_output_widths(trial: Trial) -> set[int]:
    """Return the number of values per row in each of the model's outputs; empty if the trial failed."""
    return {math.prod(tensor.shape[1:]) for tensor in list_tensors(trial.output) if tensor.ndim}
