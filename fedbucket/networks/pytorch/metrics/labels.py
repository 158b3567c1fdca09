"""Measure a model of several yes-or-no labels, such as the findings in one radiograph."""

import math
from collections.abc import Sequence
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedbucket.learners.evaluation.table_metrics import auc
from fedbucket.learners.results.scores import RATIO, name_label_metric
from fedbucket.networks.pytorch.data.classes import IGNORED
from fedbucket.networks.pytorch.metrics.calibration import is_clearly_off, warn_of_risks
from fedbucket.networks.pytorch.metrics.omissions import record_omission
from fedbucket.networks.pytorch.metrics.risks import find_scores
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics

MAX_LABELS = 100  # more columns are taken for a mask or an image


class Labels(NamedTuple):
    """Outputs, risks and outcomes, of the shape (rows, labels) or, for one label, (rows,). NaN is unknown."""

    outputs: Tensor
    risks: Tensor
    outcomes: Tensor


def read_labels(task: Task, output: Any, targets: Any) -> Labels | None:
    """Return a batch's labels; None for any other kind of model. A label of NaN, −1 or −100 is unknown."""
    scores = find_scores(output)
    if not isinstance(scores, Tensor) or not isinstance(targets, Tensor) or scores.shape != targets.shape:
        return None
    if scores.ndim != 2 or not 1 < scores.shape[1] <= MAX_LABELS:
        return None
    outcomes = targets.cpu().double()
    is_known = (outcomes == 0) | (outcomes == 1)
    if not (is_known | outcomes.isnan() | (outcomes == -1) | (outcomes == IGNORED)).all():
        return None
    probe = LossProbe(task.loss, output, targets)
    scale = probe.find_risk_scale()
    try:
        if scale is None and not probe.rewards(torch.ones_like(targets)):  # as a softmax over one-hot classes
            return None
    except TaskError as error:
        record_omission("the labels' auc", error)
        return None
    outputs = scores.cpu().double()
    risks = torch.full_like(outputs, math.nan)
    if scale is not None:
        risks = scale.to_risk(outputs.reshape(-1, 1)).reshape(outputs.shape)
    return Labels(outputs, risks, outcomes.where(is_known, math.nan))


def split_labels(batches: Sequence[Labels]) -> list[Labels]:
    """Return each label's known rows; nothing if the number of columns varies, as with sequences."""
    if len({batch.outputs.shape[1] for batch in batches}) != 1:
        return []
    columns = (torch.cat(field).T for field in zip(*batches, strict=True))
    labels = []
    for outputs, risks, outcomes in zip(*columns, strict=True):
        is_known = ~outcomes.isnan()
        labels.append(Labels(outputs[is_known], risks[is_known], outcomes[is_known]))
    return labels


def measure_labels(batches: Sequence[Labels]) -> Metrics:
    """Return the AUC and the predicted over observed of each label that has both outcomes, and their mean AUC."""
    measures = {}
    areas = []
    for number, (outputs, risks, outcomes) in enumerate(split_labels(batches)):
        if outputs.isnan().any():
            return {}
        if not 0 < outcomes.sum() < len(outcomes):
            continue
        area = auc(outputs.numpy(), (outcomes == 1).numpy())
        assert area is not None, "both outcomes occur"
        areas.append(area)
        measures[name_label_metric("auc", number)] = area
        measures[name_label_metric(RATIO, number)] = float(risks.sum() / outcomes.sum())
    return {"auc": fmean(areas), **measures} if areas else {}


def warn_of_label_counts(batches: Sequence[Labels]) -> list[Notice]:
    """Return one warning if the model predicts clearly too many or too few events of any label."""
    labels = split_labels(batches)
    findings = []
    for number, (_, risks, outcomes) in enumerate(labels):
        predicted = float(risks.sum())
        observed = int(outcomes.sum())
        if observed == len(outcomes):  # −1 may then stand for no
            continue
        if math.isfinite(predicted) and is_clearly_off(predicted, observed, len(outcomes), len(labels)):
            findings.append(f"{predicted:,.0f} events of label {number} where {observed:,} occurred")
    return warn_of_risks(findings)
