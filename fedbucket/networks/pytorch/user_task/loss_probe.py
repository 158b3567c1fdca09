"""Find out what kind a loss is, by trying it on made-up outputs. Nothing else guesses that."""

import math
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from itertools import permutations, product
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import binary_cross_entropy_with_logits

from fedbucket.learners.results.scores import RATIO
from fedbucket.networks.pytorch.metrics.omissions import record_omission
from fedbucket.networks.pytorch.metrics.risks import RISK_SCALES, RiskScale, find_scores, with_scores
from fedbucket.networks.pytorch.per_example.non_raising import guard_values
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

_LOW_SCORE = 0.25  # valid as a logit and as a probability
_HIGH_SCORE = 0.75
_TRIED_CLASSES = 3
_FRACTIONS = (0.125, 0.25, 0.375)  # evenly spaced around `_LOW_SCORE`, where a regression's loss bends
_TRIAL_RISKS = (0.1, 0.6)
_TRIAL_LOGITS = (-2.0, 0.0, 1.0)
_TRIAL_AMOUNT = 8.0
_LARGER_UNIT = 16
# Pairs of an output and a target. A loss that skips a code for a missing target is no plain squared error.
_TRIAL_ERRORS = ((0.02, 0.01), (1e6, 3e6), (-3.0, 0.0), *((2.0, -code) for code in (1.0, 9.0, 99.0, 100.0, 999.0)))
_TOLERANCE = 0.03  # relative; it allows for half precision
_RISK_TOLERANCE = 0.02
_MIN_REWARD = 1e-4  # relative
_ROUNDING = 1e-6  # of a loss, relative to another
_NEGLIGIBLE = 0.01  # a perfect output's loss, relative to a wrong one's; a root may add a small constant
_MAX_DEGREE = 2


class Distance(NamedTuple):
    """A regression's loss.

    Attributes:
        degree: the power of the targets' unit by which it grows: 2 if it is squared, and 1 if it is absolute.
        is_squared_error: whether it is a multiple of the squared error, whose optimum is the mean.
    """

    degree: int
    is_squared_error: bool


@dataclass(frozen=True)
class LossProbe:
    """Tries a loss on values in the form of this output and these targets. A loss may refuse any with TaskError."""

    loss: Callable[[Any, Any], Tensor]
    output: Any
    targets: Any

    def rewards(self, targets: Tensor, select: Callable[[Tensor], Tensor] = lambda scores: scores) -> bool:
        """Return whether raising the selected scores, by default all, lowers the loss of these targets."""
        low = self._fill(_LOW_SCORE)
        high = low.clone()
        select(high).fill_(_HIGH_SCORE)
        before, after = (self._measure(trial, targets) for trial in (low, high))
        return before - after > _MIN_REWARD * abs(before)

    def estimates(self, targets: Tensor, step: float, to_output: Callable[[Tensor], Tensor] = torch.clone) -> bool:
        """Return whether the loss is smaller for the outputs that stand for these targets than a step to each side."""
        perfect = targets.reshape(find_scores(self.output).shape).to(find_scores(self.output))
        below, at_target, above = (self._try(to_output(perfect + shift), targets) for shift in (-step, 0, step))
        return at_target < below and at_target < above

    def takes_class_labels(self) -> bool:
        """Return whether the loss reads a target as the number of a score. Of a mean and a variance, it does not."""

        def measure(favoured: int, target: float) -> float:
            scores = self._fill(_LOW_SCORE)
            scores[:, favoured] = _HIGH_SCORE
            return self._try(scores, torch.full_like(self.targets, target))

        labels = range(min(find_scores(self.output).shape[1], _TRIED_CLASSES))
        excesses = [measure(other, label) - measure(label, label) for label, other in permutations(labels, 2)]
        # Between two labels, a classifier's loss is constant, or mixes the losses of both in proportion.
        between = ([measure(label, fraction) for fraction in _FRACTIONS] for label in labels)
        bends = any(abs(first - 2 * middle + last) > _MIN_REWARD for first, middle, last in between)
        return not bends and {excess > 0 for excess in excesses if abs(excess) > _MIN_REWARD} == {True}

    def is_binary_cross_entropy(self) -> bool:
        """Return whether the loss is PyTorch's for logits, without weights. Another loss may match once by chance."""
        scores = find_scores(self.output)
        binary_loss = partial(binary_cross_entropy_with_logits, target=self.targets.reshape(scores.shape).to(scores))
        return all(
            math.isclose(self._try(logits, self.targets), binary_loss(logits).item(), rel_tol=_MIN_REWARD)
            for logits in (scores, scores + 1)
        )

    def is_cross_entropy(self) -> bool:
        """Return whether the loss ignores a row's level, as a softmax does, or its slope is linear in the sigmoid."""
        scores = find_scores(self.output)
        _, slopes = self._differentiate(torch.randn(scores.shape, generator=torch.Generator(), device="cpu").to(scores))
        if slopes.sum(dim=-1).abs().sum() < _TOLERANCE * slopes.abs().sum():
            return True
        totals = torch.stack([self._differentiate(self._fill(logit))[1].sum() for logit in _TRIAL_LOGITS])
        first, second = (totals.cpu().diff() / torch.tensor(_TRIAL_LOGITS).sigmoid().diff()).tolist()
        return first > 0 and math.isclose(first, second, rel_tol=_TOLERANCE)

    def find_risk_scale(self) -> RiskScale | None:
        """Return the scale of a risk model's outputs; None if its loss estimates no probability, as a hinge loss.

        On the right scale, the slopes of the losses of "no" and "yes" have a ratio that is proportional to the odds
        (Shuford, Albert and Massengill, 1966), also with class weights.
        """
        scales = RISK_SCALES[find_scores(self.output).numel() // self.targets.numel()]
        failures: list[object] = []
        for scale in scales:
            try:
                low, high = (self._compare_slopes(scale, risk) for risk in _TRIAL_RISKS)
            except (TaskError, RuntimeError) as error:  # a loss may reject a value of another scale
                failures.append(error)
                continue
            if 0 < low < math.inf and math.isclose(low, high, rel_tol=_RISK_TOLERANCE):
                return scale
            if math.isnan(low):
                failures.append("The loss has no slope on a batch with one outcome, so the outputs' scale is unknown.")
        if len(failures) == len(scales):
            record_omission(f"{RATIO}, nor test the calibration", failures[0])
        return None

    def find_amounts(self) -> Tensor | None:
        """Return a mask of the outputs that the loss compares with their targets; None unless both have the same units.

        Such a loss is 0 for the targets themselves, but not if they are shifted or doubled. It may ignore padding.
        """
        scores = find_scores(self.output)
        targets = self.targets
        if not isinstance(scores, Tensor) or not isinstance(targets, Tensor) or not scores.is_floating_point():
            return None
        if not scores.ndim or scores.squeeze().shape != targets.squeeze().shape:
            return None
        perfect = targets.reshape(scores.shape).to(torch.promote_types(scores.dtype, targets.dtype)).nan_to_num()
        try:
            if self._measure(perfect, targets) != 0:
                return None
            doubled_loss = self._measure(2 * perfect, targets)
            shifted_loss, slopes = self._differentiate(perfect + (float(perfect.abs().mean()) or 1.0))
        except (TaskError, RuntimeError) as error:
            if ((perfect != 0) & (perfect != 1)).any():  # outcomes would get neither
                record_omission("r2 and mae", error)
            return None

        is_compared = slopes.nan_to_num() != 0
        ignores_scale = doubled_loss == 0 and perfect[is_compared].any()
        ignores_level = not shifted_loss >= _ROUNDING * doubled_loss
        ignores_more_than_padding = len(torch.unique(perfect[~is_compared])) > 1
        return None if ignores_scale or ignores_level or ignores_more_than_padding else is_compared

    def find_distance(self) -> Distance | None:
        """Return the loss as a distance between outputs and targets; None for any other, such as a log link."""

        def measure(output: float, target: float) -> float:
            return self._measure(self._fill(output), torch.full_like(self.targets, target))

        perfect, too_low, too_high = (measure(share * _TRIAL_AMOUNT, _TRIAL_AMOUNT) for share in (1, 0.5, 2))
        if not 0 <= perfect < _NEGLIGIBLE * min(too_low, too_high):
            return None
        growth = measure(2 * _TRIAL_AMOUNT * _LARGER_UNIT, _TRIAL_AMOUNT * _LARGER_UNIT) / too_high
        if not 0 < growth < math.inf:
            return None
        degree = min(max(round(math.log(growth, _LARGER_UNIT)), 0), _MAX_DEGREE)
        factor = too_high / _TRIAL_AMOUNT**2
        try:
            factors = [measure(output, target) / (output - target) ** 2 for output, target in _TRIAL_ERRORS]
        except TaskError:  # it may refuse negative values
            return Distance(degree, is_squared_error=False)
        return Distance(degree, all(math.isclose(other, factor, rel_tol=_TOLERANCE) for other in factors))

    def _fill(self, value: float) -> Tensor:
        return torch.full_like(find_scores(self.output), value)

    def _call(self, scores: Tensor, targets: Any) -> Tensor:
        with warnings.catch_warnings(action="ignore"):
            return self.loss(with_scores(self.output, scores), targets)

    @torch.no_grad()
    def _measure(self, scores: Tensor, targets: Any) -> float:
        return self._call(scores, targets).item()

    def _try(self, scores: Tensor, targets: Any) -> float:
        """Return the loss, or NaN if it refuses these values."""
        try:
            return replace(self, loss=partial(_call_guarded, self.loss))._measure(scores, targets)
        except TaskError:
            return math.nan

    @torch.enable_grad()
    def _differentiate(self, scores: Tensor) -> tuple[float, Tensor]:
        scores = scores.detach().requires_grad_()
        loss = self._call(scores, self.targets)
        (slopes,) = torch.autograd.grad(loss, scores, materialize_grads=True)
        return loss.item(), slopes.to(torch.promote_types(slopes.dtype, torch.float32))

    @torch.enable_grad()
    def _compare_slopes(self, scale: RiskScale, risk: float) -> float:
        """Return the ratio of the two outcomes' slopes at this risk, divided by its odds."""
        scores = find_scores(self.output)
        slopes = []
        for outcome in (0, 1):
            risks = torch.full((self.targets.numel(),), risk, requires_grad=True)
            trial_scores = scale.to_output(risks).to(scores.dtype).reshape(scores.shape)
            (gradient,) = torch.autograd.grad(self._call(trial_scores, torch.full_like(self.targets, outcome)), risks)
            slopes.append(gradient.sum())
        return float(-slopes[0] / slopes[1] / (risk / (1 - risk)))


def _call_guarded(loss: Callable[[Any, Any], Tensor], output: Any, targets: Any) -> Tensor:
    """Return the loss, or NaN for an invalid value. On a GPU, a failed assertion would end the process's use of it."""
    with guard_values() as guard:
        return guard.mark(loss(output, targets))


@lru_cache(maxsize=4)
@restores_loss
def probe_distance(task: Task, outputs: int, device: str = "cpu") -> Distance | None:
    """Return `LossProbe.find_distance` without any example. A single output or target may lack its axis."""
    shapes = [(2, outputs), (2,)] if outputs == 1 else [(2, outputs)]
    with keep_generators():
        for pair in product(shapes, repeat=2):
            try:
                return LossProbe(
                    partial(_call_guarded, task.loss), *(torch.zeros(shape, device=device) for shape in pair)
                ).find_distance()
            except TaskError:
                continue
    return None


@restores_loss
def takes_class_labels(task: Task, output: Any, dtype: torch.dtype | None = None) -> bool:
    """Return `LossProbe.takes_class_labels` for a model's output. A loss that converts its labels takes floats too."""
    scores = find_scores(output)
    if not isinstance(scores, Tensor) or scores.ndim != 2 or scores.shape[1] < 2:
        return False
    if not task.has_own_loss or (isinstance(output, Mapping) and "loss" in output):  # from labels among the inputs
        return True

    def loss(trial: Tensor, labels: Tensor) -> Tensor:  # it may need the output's other fields
        return task.loss(trial if scores is output else type(output)(**{**output, "logits": trial}), labels)

    return LossProbe(loss, scores, torch.zeros(len(scores), dtype=dtype, device=scores.device)).takes_class_labels()
