"""Fine-tune a trained module with the baselines' Adam steps, at a cross-validated rate and number of steps.

Each fold averages its iterates. The result is the mean of the folds' weights, which uses every row and saves a final
fit. A *rate* is relative to the size of a layer's weights, which follows the units of the model's inputs and targets.
"""

import math
from collections.abc import Callable, Sequence
from statistics import fmean, median
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.comparisons.baselines.networks.folds import Fold
from fedbucket.comparisons.baselines.networks.rival_steps import AdamModel, Descent, RivalSetup, State
from fedbucket.comparisons.baselines.networks.rivals import is_large_model
from fedbucket.comparisons.personalization.networks.validation_error import FoldValidation
from fedbucket.networks.pytorch.local_epochs.target_scale import find_output_layer
from fedbucket.networks.pytorch.privacy.derived_buffers import refresh_buffers
from fedbucket.networks.pytorch.torch_internals import is_batch_norm, is_instance_norm
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import OutOfTime, TaskError

_FIRST_RATE = 0.03
_RATE_FACTOR = 4
_MAX_LOWER_RATES = 4
_PRETRAINED_SHARE = 0.1  # of the rate, in a large model
_FIRST_CHECK = 8  # steps, or a quarter of an epoch; each further check doubles them
_USUAL_STEPS = 512  # the limit of a trial, unless those are fewer than `_MIN_EPOCHS`
_MIN_EPOCHS = 20
_EARLY_CHECKS = 2  # a rate that does its best within these is too high
_FIRST_TRIAL_CHECKS = 5  # the first trial lasts at least so long, because the error often rises before it falls
_AVERAGING = 4  # the average covers about the last quarter of the steps
_UNIT_RATIO = 4  # outputs whose weights differ so much in size have different units
_CHECKED_ROWS = 128
# Changes of the validation error, relative to it:
_SMALL_CHANGE = 2e-3
_CLEAR_CHANGE = 0.02
_SETBACK = 0.1


class _TunedModel(AdamModel):
    """A trained module whose buffers, such as batch statistics, stay as they are."""

    def __init__(self, task: Task, module: Module, dataset: Dataset[Any], setup: RivalSetup) -> None:
        super().__init__(task, module, dataset, setup)
        self._buffers = {name: value.clone() for name, value in module.named_buffers() if name in self.initial_state}
        sizes = _measure_weight_sizes(module, find_output_layer(task, module, dataset, setup.device))
        pretrained = self.pretrained if is_large_model(module) else []  # any small model looks so after a study
        for index, (name, weight) in enumerate(module.named_parameters()):
            if weight.requires_grad:
                self.rate_factors[index] = sizes[weight] * (_PRETRAINED_SHARE if name in pretrained else 1)

    def start_training(self) -> None:
        super().start_training()
        for layer in self.module.modules():
            if is_batch_norm(layer) or is_instance_norm(layer):
                layer.eval()

    def load_weights(self, weights: State) -> None:
        """Load trained weights, and undo what training has done to the buffers."""
        self.load_state(self._buffers | weights)
        refresh_buffers(self.module)


def _measure_weight_sizes(module: Module, output_layer: Module | None) -> dict[Tensor, float | Tensor]:
    """Return, for each trained tensor, the root mean square of its layer's matrices, but at least that of new ones.

    The output layer has one size per output. A layer without a matrix gets the median of the others.
    """
    sizes: dict[Tensor, float | Tensor] = {}
    layer_sizes = []
    for layer in module.modules():
        weights = [weight for weight in layer.parameters(recurse=False) if weight.requires_grad]
        matrices = [weight.detach().flatten(1).float() for weight in weights if weight.ndim > 1 and weight.numel()]
        if not matrices:
            continue
        new_mean_square = 1 / (3 * matrices[0].shape[1])  # of PyTorch's initial weights
        mean_squares = torch.cat([matrix.square().mean(dim=1) for matrix in matrices]).clamp(min=new_mean_square)
        layer_sizes.append(float(mean_squares.mean().sqrt()))
        sizes |= dict.fromkeys(weights, layer_sizes[-1])
        has_several_units = mean_squares.max() > _UNIT_RATIO**2 * mean_squares.min()
        if layer is output_layer and has_several_units and len(matrices) == 1:
            sizes |= dict.fromkeys(weights, mean_squares.sqrt())
    return dict.fromkeys(module.parameters(), median(layer_sizes or [1.0])) | sizes


class _AveragedDescent(Descent):
    """A descent with an average of its trained weights, in which recent steps weigh more."""

    def __init__(self, model: _TunedModel, rows: Tensor, rate: float) -> None:
        super().__init__(model, model.initial_state, rows, rate)
        self.average: State = {}
        for name, weight in model.trained.items():
            self.average[name] = torch.zeros_like(weight, dtype=torch.promote_types(weight.dtype, torch.float32))

    def record_step(self) -> None:
        share = _AVERAGING / (self.steps - 1 + _AVERAGING)
        for name, average in self.average.items():
            average.lerp_(self._model.trained[name].detach().to(average.dtype), share)


class _Candidate(NamedTuple):
    """A rate and its steps, with the validation error, the mean of the folds' weights, and the first fold's weights."""

    rate: float
    steps: int
    error: float
    mean: State
    first: State


class _Search:
    """Tries rates one after another, and keeps only the best candidate's weights."""

    def __init__(self, model: _TunedModel, is_overdue: Callable[[], bool]) -> None:
        self._model = model
        self._is_overdue = is_overdue
        self._lowest_error = math.inf
        self.best = _Candidate(0, 0, math.inf, model.initial_state, model.initial_state)

    def run(self, validation: FoldValidation) -> None:
        """Raise the first rate if its error is still falling at the end, and lower it if its first steps are best."""
        self.best = self.best._replace(error=validation.initial_error)
        self._lowest_error = validation.initial_error
        rate = _FIRST_RATE
        errors = self._try_rate(validation, rate)
        if len(errors) > 1 and _is_lower(errors[-1], min(validation.initial_error, *errors[:-1]), _CLEAR_CHANGE):
            self._try_rate(validation, rate * _RATE_FACTOR)
            return
        is_too_high = self.best.error not in errors[_EARLY_CHECKS:] or self._has_spoilt(
            validation, errors[:_EARLY_CHECKS]
        )
        for _ in range(_MAX_LOWER_RATES):
            if not is_too_high:
                break
            rate /= _RATE_FACTOR
            errors = self._try_rate(validation, rate)
            is_too_high = self._has_spoilt(validation, errors[:_EARLY_CHECKS])

    @staticmethod
    def _has_spoilt(validation: FoldValidation, errors: list[float]) -> bool:
        return _is_lower(validation.initial_error, min(errors), _SETBACK)

    def _try_rate(self, validation: FoldValidation, rate: float) -> list[float]:
        """Train the folds side by side until their error stops falling, and return the error at each check."""
        descents = [_AveragedDescent(self._model, fold.fitted, rate) for fold in validation.folds]
        steps_per_epoch = len(validation.folds[0].fitted) // self._model.batch_size
        steps = min(max(_FIRST_CHECK, steps_per_epoch // 4), _USUAL_STEPS // 4)
        errors: list[float] = []
        while steps <= max(_USUAL_STEPS, _MIN_EPOCHS * steps_per_epoch):
            errors.append(self._advance(validation, descents, steps))
            self._lowest_error = min(self._lowest_error, errors[-1])
            if self._is_preferred(errors[-1], rate * steps, validation.allowance):
                first = {name: weight.clone() for name, weight in descents[0].average.items()}
                mean = {
                    name: torch.stack([descent.average[name] for descent in descents]).mean(dim=0) for name in first
                }
                self.best = _Candidate(rate, steps, errors[-1], mean, first)
            if _has_converged(errors, _FIRST_TRIAL_CHECKS if rate == _FIRST_RATE else _EARLY_CHECKS + 1):
                break
            steps *= 2
        return errors

    def _is_preferred(self, error: float, distance: float, allowance: float) -> bool:
        """Prefer the candidate that moves furthest, by rate times steps, among those with nearly the lowest error."""
        if error == self.best.error or _is_lower(self._lowest_error, error, allowance):
            return False
        return distance > self.best.rate * self.best.steps or _is_lower(error, self.best.error, allowance)

    def _advance(self, validation: FoldValidation, descents: list[_AveragedDescent], steps: int) -> float:
        errors = []
        for descent, fold in zip(descents, validation.folds, strict=True):
            try:
                descent.advance(steps, self._is_overdue)
                self._model.load_weights(descent.average)
                errors.append(validation.measure(fold))
            except TaskError:
                self._require_working_task(descent, fold)
                return math.inf
        return validation.average(errors)

    def _require_working_task(self, descent: Descent, fold: Fold) -> None:
        """Repeat a failed descent's batches without moving. If they now pass, only the rate was too high."""
        Descent(self._model, self._model.initial_state, fold.fitted, rate=0).advance(
            descent.steps + 1, self._is_overdue
        )


def _is_lower(error: float, other: float, margin: float) -> bool:
    return error + margin * abs(error) < other


def _has_converged(errors: list[float], min_checks: int) -> bool:
    if math.isinf(errors[-1]):
        return True
    return len(errors) >= min_checks and not _is_lower(errors[-1], errors[-2], _SMALL_CHANGE)


def fine_tune(
    task: Task,
    module: Module,
    dataset: Dataset[Any],
    folds: Sequence[Fold],
    setup: RivalSetup,
    is_overdue: Callable[[], bool],
) -> tuple[int, bool]:
    """Fine-tune `module` in place. Return the chosen number of steps, and whether the time ran out."""
    model = _TunedModel(task, module, dataset, setup)
    search = _Search(model, is_overdue)
    ran_out_of_time = False
    try:
        search.run(FoldValidation(task, module, dataset, folds, setup.device, is_overdue))
    except OutOfTime:
        ran_out_of_time = True
    if search.best.steps:
        _load_candidate(model, search.best, folds[0].validation[:_CHECKED_ROWS])
    else:
        model.load_state(model.initial_state)
    return search.best.steps, ran_out_of_time


def _load_candidate(model: _TunedModel, candidate: _Candidate, rows: Tensor) -> None:
    """Load the folds' mean, unless they have drifted so far apart that the first fold is better on rows new to it."""
    model.load_weights(candidate.first)
    first_loss = fmean(model.measure_losses(rows))
    model.load_weights(candidate.mean)
    if _is_lower(first_loss, fmean(model.measure_losses(rows)), _SETBACK):
        model.load_weights(candidate.first)
