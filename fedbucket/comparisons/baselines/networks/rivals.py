"""Train local-only and pooled models as a careful user would, so that they are fair rivals.

Validation examples choose Adam's learning rate and when to stop. The model is then trained again on all examples or, if
its allowance does not suffice for that, continued on them. All seconds and deadlines are nominal, as in `work`.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from statistics import fmean
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.comparisons.baselines.networks.folds import Fold, are_classes, choose_folds, read_targets
from fedbucket.comparisons.baselines.networks.rival_steps import USUAL_RATE, Descent, RivalModel, RivalSetup
from fedbucket.comparisons.baselines.networks.work import Allowance
from fedbucket.networks.pytorch.privacy.derived_buffers import refresh_buffers
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

_LARGE_MODEL = 100_000  # weights; such a model starts at a lower rate, and is not cross-validated
_RATE_FACTOR = 5
_MAX_RATES = 8
_MAX_CLASSIFIER_RATE = 0.05  # a higher rate wins on a few separable examples, but is overconfident on others
_MIN_GAIN_OF_HIGHER_RATE = 0.02  # relative to the loss
_SMOOTH_STEPS = 16  # if full batches improve the model for so many steps, a lower rate only follows them more slowly
_OVERFITTED_SHARE = 0.75  # of the validation loss; above it, a falling training loss is worth waiting for
_MEMORISED_SHARE = 0.05  # a training loss below this share of the validation loss leaves nothing to learn
_SOLVED_LOSS = 0.003  # nor does this training loss of a classifier
_FIRST_CHECK = 4  # steps
_CHECK_GROWTH = 1.4
_USUAL_EPOCHS = 100  # the limit of a trial, but at most `_MAX_STEPS`, unless those are fewer than `_MIN_EPOCHS`
_MAX_STEPS = 1000
_MIN_EPOCHS = 20
_PATIENCE = 60  # steps without progress, or `_PATIENCE_SHARE` of the steps before, or one epoch
_PATIENCE_SHARE = 0.6
_MIN_PROGRESS = 2e-3  # relative to the loss
_FAST_PROGRESS = 0.05
_SETTLING_SHARE = 0.25  # further steps at a lower rate, which average out the noise of the batches
_SETTLING_FACTOR = 0.1
_MAX_SETBACK = 0.1  # weights whose validation loss is that much higher than before are discarded
# Shares of the allowance:
_TRIAL_WORK = 0.15
_SEARCH_WORK = 0.6
_WORK_BEFORE_SETTLING = 0.85


class _Validation:
    """The folds, and the batches of each whose loss is defined. Cox's may not be, in a batch without an event."""

    def __init__(self, model: RivalModel, folds: Sequence[Fold], has_classes: bool) -> None:
        self.has_classes = has_classes
        self.folds = folds
        losses = np.concatenate([model.measure_losses(fold.validation) for fold in folds])
        self._is_defined = np.isfinite(losses)
        if not self._is_defined.any():
            raise TaskError("its loss is not finite before training: look for NaN in the examples")
        self.initial_loss = self.average(losses)

    def measure(self, model: RivalModel) -> float:
        """Return the loss of the module's current weights on all folds."""
        return self.average(np.concatenate([model.measure_losses(fold.validation) for fold in self.folds]))

    def is_lower(self, loss: float, other: float, margin: float = _MIN_PROGRESS) -> bool:
        """Compare with a margin relative to the loss or, while large targets are far off, to the progress so far."""
        return loss + margin * min(abs(loss), abs(self.initial_loss - loss)) < other

    def average(self, losses: NDArray[np.float64]) -> float:
        defined = losses[self._is_defined]
        return float(defined.mean()) if np.isfinite(defined).all() else math.inf


class _Trial:
    """Training at one rate on all folds, with early stopping.

    Attributes:
        loss, steps, state: the lowest validation loss, the steps that reached it, and the first fold's weights then.
        is_improving: whether the loss was still falling when the trial reached its limit of steps or work.
        error: what ended the trial, if anything. Too high a rate can give outputs that the loss refuses.
    """

    def __init__(self, model: RivalModel, validation: _Validation, rate: float) -> None:
        self.rate = rate
        self.loss = math.inf
        self.steps = 0
        self.state = model.initial_state
        self.error: TaskError | None = None
        self.is_finished = False
        self.is_improving = False
        self.steps_per_epoch = max(1, len(validation.folds[0].fitted) / model.batch_size)
        usual_steps = min(_USUAL_EPOCHS * self.steps_per_epoch, _MAX_STEPS)
        self._max_steps = math.ceil(max(usual_steps, _MIN_EPOCHS * self.steps_per_epoch))
        self._model = model
        self._validation = validation
        self._seconds = 0.0
        self._training_loss = math.inf
        self._falls_fast = False
        self._descents = [Descent(model, self.state, fold.fitted, rate) for fold in validation.folds]

    @property
    def seconds_per_step(self) -> float:
        return self._seconds / sum(descent.steps for descent in self._descents)

    def beats(self, other: "_Trial", margin: float = _MIN_PROGRESS) -> bool:
        return self._validation.is_lower(self.loss, other.loss, margin)

    def run(self, deadline: float) -> None:
        """Train until the validation loss stops falling. After the deadline, a further call resumes."""
        start = self._model.work
        while not self.is_finished:
            try:
                self._record(self._train_to_next_check(deadline))
            except TaskError as error:
                self.error = error
                self.is_improving = False
                self.is_finished = True
            if self._model.work > deadline:
                break
        self._seconds += self._model.work - start

    def extend(self, deadline: float) -> None:
        """Resume, and pass the limit of steps for as long as the loss falls fast, as with a few large images."""
        self.run(deadline)
        while self.is_finished and self.is_improving and self._falls_fast and self._max_steps < _MAX_STEPS:
            self._max_steps = math.ceil(_CHECK_GROWTH * self._max_steps)
            self.is_finished = False
            self.run(deadline)

    def _train_to_next_check(self, deadline: float) -> float:
        steps = self._descents[0].steps
        until_step = max(math.ceil(_CHECK_GROWTH * steps), steps + max(_FIRST_CHECK, int(self.steps_per_epoch / 4)))
        losses = []
        for descent, fold in zip(self._descents, self._validation.folds, strict=True):
            descent.advance(min(until_step, self._max_steps), lambda: self._model.work > deadline)
            losses += self._model.measure_losses(fold.validation)
        return self._validation.average(np.array(losses))

    def _record(self, loss: float) -> None:
        first = self._descents[0]
        training_losses = [value for descent in self._descents for value in descent.losses]
        if training_losses and self._validation.is_lower(loss, self.loss):
            self._falls_fast = self._validation.is_lower(loss, self.loss, _FAST_PROGRESS)
            self.loss = loss
            self.steps = first.steps
            self.state = first.state
        patience = max(_PATIENCE / len(self._descents), _PATIENCE_SHARE * self.steps, self.steps_per_epoch)
        training_loss = fmean(training_losses or [math.inf])
        keeps_learning = self._validation.is_lower(training_loss, self._training_loss, _FAST_PROGRESS)
        if keeps_learning and training_loss > _OVERFITTED_SHARE * self.loss:  # the check was probably unlucky
            patience = math.inf
        self._training_loss = training_loss
        floor = max(_MEMORISED_SHARE * self.loss, _SOLVED_LOSS if self._validation.has_classes else 0)
        has_seen_all = len(first.losses) >= self.steps_per_epoch
        is_memorised = has_seen_all and 0 <= training_loss < floor and self.steps >= _SMOOTH_STEPS
        has_converged = is_memorised or math.isinf(loss) or first.steps >= self.steps + patience
        self.is_improving = not has_converged and self.steps == first.steps
        self.is_finished = has_converged or first.steps >= self._max_steps


@restores_loss
def train_rival(
    task: Task, dataset: Dataset[Any], allowance: Allowance, setup: RivalSetup | None = None
) -> tuple[Module, bool]:
    """Return a model that is trained on `dataset` without noise, and whether its allowance cut the training short.

    Raises:
        TaskError: no learning rate gives a model with a finite loss.
    """
    setup = setup or RivalSetup()
    model = RivalModel(task, dataset, setup)
    is_large = is_large_model(model.module)
    targets = read_targets(task, dataset)
    seconds = allowance.count_seconds(model.cost, len(targets))
    folds = choose_folds(targets, setup.persons, may_cross_validate=not is_large)
    validation = _Validation(model, folds, are_classes(targets))

    def try_rate(rate: float) -> _Trial:
        trial = _Trial(model, validation, rate)
        trial.run(model.work + _TRIAL_WORK * seconds)
        return trial

    first_rate = USUAL_RATE / _RATE_FACTOR if is_large else USUAL_RATE
    max_rate = _MAX_CLASSIFIER_RATE if validation.has_classes and not model.pretrained else math.inf
    best, is_complete = _search_rates(try_rate, first_rate, max_rate, lambda: model.work > _SEARCH_WORK * seconds)
    best.extend(_WORK_BEFORE_SETTLING * seconds)
    if math.isinf(best.loss):
        raise best.error or TaskError("its loss is not finite at any learning rate: look for NaN in the examples")
    if best.error is not None:  # unless the rate was to blame, a faulty example has cut the training short
        model.load_state(model.initial_state)
        model.measure_losses(torch.arange(len(targets)))  # raises that example's error
    if best.loss < validation.initial_loss:
        _fit_all_examples(model, len(targets), best, validation, seconds)
    else:  # as for pretrained weights that a few examples only spoil
        model.load_state(model.initial_state)
    refresh_buffers(model.module)
    return model.module.eval(), not (is_complete and best.is_finished)


def is_large_model(module: Module) -> bool:
    return sum(weight.numel() for weight in module.parameters()) > _LARGE_MODEL


def _search_rates(
    try_rate: Callable[[float], _Trial], first_rate: float, max_rate: float, is_overdue: Callable[[], bool]
) -> tuple[_Trial, bool]:
    """Change the rate for as long as that helps. Return the best trial, and whether the search was completed."""
    best = try_rate(first_rate)
    for _ in range(_MAX_RATES):
        could_be_faster = best.is_improving or best.rate < USUAL_RATE
        if not could_be_faster or best.rate >= max_rate:
            break
        if is_overdue():
            return best, False
        trial = try_rate(best.rate * _RATE_FACTOR)
        if not trial.beats(best, _MIN_GAIN_OF_HIGHER_RATE):
            break
        best = trial

    for _ in range(_MAX_RATES):
        is_smooth = best.steps_per_epoch == 1 and best.steps >= _SMOOTH_STEPS
        if is_smooth or best.rate > first_rate:
            break
        if is_overdue():
            return best, False
        trial = try_rate(best.rate / _RATE_FACTOR)
        if math.isfinite(best.loss) and not trial.beats(best):
            break
        best = trial
    return best, True


def _fit_all_examples(model: RivalModel, examples: int, best: _Trial, validation: _Validation, deadline: float) -> None:
    """Leave the final weights in the model's module."""
    rows = torch.arange(examples)
    steps = math.ceil(best.steps * examples / len(validation.folds[0].fitted))
    settling_steps = math.ceil(_SETTLING_SHARE * steps)
    can_restart = model.work + (steps + settling_steps) * best.seconds_per_step < deadline
    state = best.state
    with suppress(TaskError):  # the rate may be too high for these batches
        if can_restart:
            descent = Descent(model, model.initial_state, rows, best.rate)
            descent.advance(steps, lambda: model.work > deadline)
            state = descent.state
        Descent(model, state, rows, _SETTLING_FACTOR * best.rate).advance(settling_steps, lambda: model.work > deadline)
        if validation.measure(model) < best.loss + _MAX_SETBACK * abs(best.loss):
            return
    model.load_state(best.state)
