"""Compute ROC and calibration curves directly from the sites' held-out rows, without noise.

A local run can read those rows, and uses these curves when its differentially private evaluation is withheld.
"""

from typing import cast

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.started_reading import keep_started_reading
from fedbucket.comparisons.evaluators.choice import evaluator_of
from fedbucket.comparisons.evaluators.sums import SumEvaluator
from fedbucket.learners.evaluation.figures import CalibrationBin, Evaluation
from fedbucket.learners.site import SiteAccess
from fedbucket.reports.runs.downloads import lease_downloads
from fedbucket.reports.runs.folder import FederationFolder, RunFolder
from fedbucket.reports.runs.table_models import read_file_model
from fedbucket.table_models.sums.plans import sum_kind_of
from fedbucket.tables.rows.columns import join_columns
from fedbucket.tables.rows.encoding import Floats

_THRESHOLD_COUNT = 100  # the ROC curve is evaluated at this many quantiles of the predictions
_ROWS_PER_BIN = 20  # the calibration curve gets one bin for this many predictions, up to `_MAX_BINS`
_MAX_BINS = 10


def measure_curves(federation: FederationFolder, run: RunFolder) -> Evaluation | None:
    """Return the curves of the run's table model; None unless it is a fitted classifier with events and non-events."""
    model = read_file_model(run.model)
    settings = federation.settings
    if not model.classes or not model.is_fitted:
        return None

    rows_by_site = []
    outputs = []
    for name, client in federation.clients.items():
        access = SiteAccess(
            keep_started_reading(client, settings, run.state(name)),
            federation.client_folder,
            lease_downloads(run, client),
            state=run.state(name),
            holdout_key=run.trial_holdout_key(name, settings),
            shares_memory=True,
        )
        kind = sum_kind_of(settings)
        evaluator = cast(SumEvaluator, evaluator_of(kind, kind.open_site(access)))
        site_outputs, site_rows = evaluator.predict_scored(model.at_site(evaluator.id).predictor)  # its held-out rows
        rows_by_site.append(site_rows)
        if len(site_rows):
            outputs.append(site_outputs)
    if not outputs:
        return None
    rows = join_columns(rows_by_site)

    # With two classes, the second is the event. With more, all one-versus-rest predictions form one micro-average.
    first_class = 1 if len(model.classes) == 2 else 0
    predicted = np.concatenate(outputs)[:, first_class:].ravel()
    scored_classes = np.arange(first_class, len(model.classes))
    labels = rows.values[model.table.target]
    one_hot = labels[:, None] == scored_classes  # (rows, scored classes)
    is_event = one_hot.ravel()
    if is_event.all() or not is_event.any():
        return None
    return Evaluation(
        rows=len(rows), roc=_compute_roc(predicted, is_event), calibration=_compute_calibration(predicted, is_event)
    )


def _compute_roc(predicted: Floats, is_event: NDArray[np.bool_]) -> tuple[tuple[float, float], ...]:
    """Return (false positive rate, true positive rate) at falling thresholds."""
    quantiles = np.quantile(predicted, np.linspace(0, 1, _THRESHOLD_COUNT), method="lower")
    negatives = predicted[~is_event]
    positives = predicted[is_event]
    points = [(0.0, 0.0)]
    for threshold in np.unique(quantiles)[::-1]:
        false_positive_rate = float(np.mean(negatives >= threshold))
        true_positive_rate = float(np.mean(positives >= threshold))
        points.append((false_positive_rate, true_positive_rate))
    return tuple(points)


def _compute_calibration(predicted: Floats, is_event: NDArray[np.bool_]) -> tuple[CalibrationBin, ...]:
    """Return the predicted and the observed event rate in bins between quantiles of the predictions."""
    bin_count = int(np.clip(len(predicted) // _ROWS_PER_BIN, 1, _MAX_BINS))
    inner_shares = np.linspace(0, 1, bin_count + 1)[1:-1]  # without 0 and 1
    inner_edges = np.quantile(predicted, inner_shares)
    bin_indices = np.searchsorted(inner_edges, predicted)
    return tuple(
        _summarize_bin(predicted[bin_indices == index], is_event[bin_indices == index])
        for index in np.unique(bin_indices)
    )


def _summarize_bin(predicted: Floats, is_event: NDArray[np.bool_]) -> CalibrationBin:
    rows = len(predicted)
    # Agresti-Coull: add two events and two non-events, so that a bin without events has a positive standard error.
    adjusted_rows = rows + 4
    adjusted_share = (is_event.sum() + 2) / adjusted_rows
    error = float(np.sqrt(adjusted_share * (1 - adjusted_share) / adjusted_rows))
    return CalibrationBin(predicted=float(predicted.mean()), observed=float(is_event.mean()), error=error, rows=rows)
