"""The measures that suit a script's model, whose author need not name any.

Every model gets its mean loss. A classifier also gets its accuracy. A model of a yes-or-no outcome gets its AUC, and
its predicted number of events divided by the observed one, and a model of several gets both for each label. A
regression gets its r² and its mean absolute error. A language model gets its perplexity. All are exact, so no privacy
guarantee covers them.
"""

import math
from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass, replace
from typing import Any, cast

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset, Subset

from fedbucket.learners.evaluation.table_metrics import auc
from fedbucket.learners.results.scores import CONSTANT_LOSS, PERPLEXITY, RATIO, Scores
from fedbucket.networks.pytorch.data.classes import (
    IGNORED,
    align_classes,
    predicts_next_token,
    predicts_tokens,
    sum_cross_entropies,
    tally_rows,
)
from fedbucket.networks.pytorch.data.collation import Batch
from fedbucket.networks.pytorch.data.structures import count_rows, to_device
from fedbucket.networks.pytorch.metrics.batch_loss import compares_rows, has_no_terms
from fedbucket.networks.pytorch.metrics.calibration import (
    ClassCounts,
    count_classes,
    is_clearly_off,
    warn_of_class_counts,
    warn_of_risks,
)
from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.metrics.labels import Labels, measure_labels, read_labels, warn_of_label_counts
from fedbucket.networks.pytorch.metrics.omissions import record_omission
from fedbucket.networks.pytorch.metrics.regression import ErrorSums, measure_errors, sum_errors
from fedbucket.networks.pytorch.metrics.risks import rank_by_risk, select_risk_outputs
from fedbucket.networks.pytorch.metrics.scoring import assign_jackknife_groups
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics

Constant = Callable[[Any, Any], Any]
"""(output, targets) → an output of the same form that predicts the same for every row."""

_MIN_EVENTS = 10  # with fewer rows of either outcome, the interval of an AUC covers too rarely


@dataclass(frozen=True)
class BatchTotals:
    """What one batch adds to the measures.

    Attributes:
        loss: the sum of the loss over `terms`, which are rows or, for a model's own loss, labels.
        labels: the numbers of correct labels and of all labels; None unless the outputs are class scores.
        ranks, events: each row's order of risk, and its outcome; None unless the outcome is yes or no.
        predicted: the sum of the risks; NaN if the outputs are on no known scale.
        classes: None unless the outputs are the logits of three or more classes.
        errors: None unless the outputs are in the targets' units.
        yes_or_no: None unless each row has several labels of 0 or 1.
        token_loss: the summed cross entropy of all labels; None unless the model predicts tokens.
    """

    loss: float
    terms: float
    labels: Tensor | None
    ranks: Tensor | None = None
    events: Tensor | None = None
    predicted: float = math.nan
    classes: ClassCounts | None = None
    errors: ErrorSums | None = None
    yes_or_no: Labels | None = None
    token_loss: float | None = None


@restores_loss
def total_batches(
    task: Task, module: Module, dataset: Dataset[Any], device: str = "cpu", constant: Constant | None = None
) -> list[BatchTotals]:
    """Run the model on all examples, and return each batch's totals. A `constant` replaces the model's outputs."""
    task = replace(task, device=device)
    totals = []
    scale = None
    if task.has_batch_loss:  # such a loss depends on which rows share a batch, and files are often sorted
        order = torch.randperm(len(cast(Sized, dataset)), generator=torch.Generator().manual_seed(0))
        dataset = Subset(dataset, order.tolist())
    for batch, device_output in run_batches(task, module, dataset, device):
        output = to_device(device_output, "cpu")
        if constant is not None:
            output = constant(output, batch.targets)
        labels = _count_labels(module, batch, output)
        if labels is not None and _are_embeddings(task, device_output, batch.targets):
            loss = _compute_loss(task, output, batch.targets, is_constant=constant is not None)
            totals.append(BatchTotals(loss * batch.rows, batch.rows, labels=None))
            continue
        terms = count_rows(batch.targets) or batch.rows
        if labels is not None and not task.has_own_loss:
            terms = int(labels[1])
        loss = _compute_loss(task, output, batch.targets, is_constant=constant is not None) * terms if terms else 0
        if math.isnan(loss) and _lacks_terms(task, device_output, batch.targets):
            loss = terms = 0
        tokens = align_tokens(module, batch, output)
        if tokens is not None:
            totals.append(BatchTotals(loss, terms, labels, token_loss=float(sum_cross_entropies(*tokens).sum())))
            continue

        errors = sum_errors(task, output, batch.targets)
        risk_outputs = select_risk_outputs(output, batch.targets)
        if risk_outputs is None:
            totals.append(_total_without_risks(task, output, batch.targets, BatchTotals(loss, terms, labels), errors))
            continue
        if not totals:
            scale = LossProbe(task.loss, output, batch.targets).find_risk_scale()
        risk_outputs = risk_outputs.double()
        predicted = float(scale.to_risk(risk_outputs).sum()) if scale else math.nan
        events = batch.targets.ravel() == 1
        totals.append(BatchTotals(loss, terms, labels, rank_by_risk(risk_outputs), events, predicted, errors=errors))
    return totals


def _total_without_risks(
    task: Task, output: Any, targets: Any, totals: BatchTotals, errors: ErrorSums | None
) -> BatchTotals:
    """Complete the totals of a batch whose outputs are not the risks of one outcome."""
    loss = totals.loss
    terms = totals.terms
    has_labels = totals.labels is not None and terms > 0
    classes = count_classes(output, targets, loss / terms) if has_labels else None
    if classes is not None:  # the loss is then known to be a mean over the labelled rows only
        labelled = int(classes.observed.sum())
        loss *= labelled / terms
        terms = labelled
    yes_or_no = read_labels(task, output, targets)
    return BatchTotals(loss, terms, totals.labels, classes=classes, errors=errors, yes_or_no=yes_or_no)


def _are_embeddings(task: Task, output: Any, labels: Any) -> bool:
    """Return whether outputs only look like class scores, because the loss compares them between rows."""
    if not task.has_batch_loss or not task.has_own_loss or (labels == IGNORED).all():
        return False
    return compares_rows(task.loss, output, labels)


def _lacks_terms(task: Task, output: Any, targets: Any) -> bool:
    """Return whether a loss of NaN means only that the batch has nothing to average, such as no event."""
    return task.has_batch_loss and has_no_terms(task.loss, torch.tensor(math.nan), output, targets)


def _compute_loss(task: Task, output: Any, targets: Any, *, is_constant: bool) -> float:
    try:
        with torch.no_grad():
            return task.loss(output, targets).item()
    except TaskError as error:
        if not is_constant:
            raise
        record_omission(CONSTANT_LOSS, error)
        return math.nan


def align_labels(output: Any, targets: Any, predicts_next: bool = False) -> tuple[Tensor, Tensor] | None:
    """Return `align_classes`, unless the targets are numbers that only happen to have a classifier's shape."""
    if not isinstance(targets, Tensor) or targets.is_floating_point():
        return None
    aligned = align_classes(output, targets, predicts_next)
    if aligned is None:
        return None
    scores, labels = aligned
    is_class = (labels >= 0) & (labels < scores.shape[1])
    return aligned if (is_class | (labels == IGNORED)).all() else None


def _count_labels(module: Module, batch: Batch, output: Any) -> Tensor | None:
    aligned = align_labels(output, batch.targets, predicts_next_token(module, batch.inputs))
    return None if aligned is None else tally_rows(*aligned).sum(dim=0)


def align_tokens(module: Module, batch: Batch, output: Any) -> tuple[Tensor, Tensor] | None:
    """Return a language model's scores and labels; None for any other model."""
    aligned = align_labels(output, batch.targets, predicts_next_token(module, batch.inputs))
    return aligned if aligned is not None and predicts_tokens(module, aligned[0]) else None


def compute_measures(totals: Sequence[BatchTotals]) -> Metrics:
    """Return the measures of some batches. One that is undefined or not finite is left out."""
    measures = _measure_risks(totals) | measure_labels(_list_yes_or_no(totals))
    errors = [batch.errors for batch in totals if batch.errors is not None]
    if len(errors) == len(totals):
        measures |= measure_errors(errors)
    labels = [batch.labels for batch in totals if batch.labels is not None]
    if len(labels) == len(totals):
        correct, counted = torch.stack(labels).sum(dim=0)
        measures["accuracy"] = float(correct / counted)
        token_losses = [batch.token_loss for batch in totals if batch.token_loss is not None]
        if len(token_losses) == len(totals):
            measures[PERPLEXITY] = float(torch.exp(sum(token_losses) / counted))
    terms = sum(batch.terms for batch in totals)
    if terms:
        measures["loss"] = sum(batch.loss for batch in totals) / terms
    return {name: value for name, value in measures.items() if math.isfinite(value)}


def _list_yes_or_no(totals: Sequence[BatchTotals]) -> list[Labels]:
    batches = [batch.yes_or_no for batch in totals if batch.yes_or_no is not None]
    return batches if len(batches) == len(totals) else []


def _measure_risks(totals: Sequence[BatchTotals]) -> Metrics:
    ranks_by_batch = [batch.ranks for batch in totals if batch.ranks is not None]
    if len(ranks_by_batch) < len(totals):
        return {}
    ranks = torch.cat(ranks_by_batch)
    events = torch.cat([batch.events for batch in totals if batch.events is not None])
    area = auc(ranks.numpy(), events.numpy())
    if area is None or ranks.isnan().any():
        return {}
    return {"auc": area, RATIO: sum(batch.predicted for batch in totals) / int(events.sum())}


def score_measures(
    task: Task, module: Module, dataset: Dataset[Any], constant: Constant | None = None, device: str = "cpu"
) -> Scores:
    """Return the measures of all examples, and those without each group of the jackknife."""
    examples = len(cast(Sized, dataset))
    groups = assign_jackknife_groups(examples)
    totals_by_group = []
    for group in range(int(groups.max()) + 1):
        members = Subset(dataset, torch.where(groups == group)[0].tolist())
        totals_by_group.append(total_batches(task, module, members, device, constant))

    def measure_without(left_out: list[BatchTotals] | None) -> Metrics:
        return compute_measures([batch for totals in totals_by_group if totals is not left_out for batch in totals])

    # A loss or an error gets no interval, because a test set can lack the few rows that dominate it.
    with_intervals = {"accuracy", RATIO}
    if _count_rarer_outcome([batch for totals in totals_by_group for batch in totals]) >= _MIN_EVENTS:
        with_intervals.add("auc")
    replicates = []
    if examples > 1:
        for replicate in map(measure_without, totals_by_group):
            replicates.append({name: value for name, value in replicate.items() if name in with_intervals})
    metrics = measure_without(None)
    if task.has_batch_loss:  # a loss that compares rows would see only the few rows of one group
        metrics = compute_measures(total_batches(task, module, dataset, device, constant))
    return Scores(rows=examples, metrics=metrics, partial=tuple(replicates))


def _count_rarer_outcome(totals: Sequence[BatchTotals]) -> int:
    outcomes = [batch.events for batch in totals if batch.events is not None]
    events = sum(int(batch.sum()) for batch in outcomes)
    return min(events, sum(map(len, outcomes)) - events)


def warn_of_event_count(totals: Sequence[BatchTotals]) -> list[Notice]:
    """Return a warning if a model predicts clearly too many or too few events, or rows of a class."""
    if yes_or_no := _list_yes_or_no(totals):
        return warn_of_label_counts(yes_or_no)
    class_counts = [batch.classes for batch in totals if batch.classes is not None]
    labelled_batches = [batch for batch in totals if batch.terms]
    if len(class_counts) == len(labelled_batches):
        return warn_of_class_counts(class_counts)
    predicted = sum(batch.predicted for batch in totals)
    observed = sum(int(batch.events.sum()) for batch in totals if batch.events is not None)
    rows = sum(len(batch.events) for batch in totals if batch.events is not None)
    if not rows or not math.isfinite(predicted):
        return []
    if not is_clearly_off(predicted, observed, rows):
        return []
    return warn_of_risks([f"{predicted:,.0f} events where {observed:,} occurred"])
