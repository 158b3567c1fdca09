"""Convert a regression's scores to predictions, and compute the loss under the log link.

Under the log link, a score is the logarithm of the prediction, and the target's values are called *amounts*: they are
never negative, like costs. The loss is half of Tweedie's deviance with power 1.5, which suits amounts with exact zeros
and a long tail. An *exposure*, such as the time under observation, multiplies a row's prediction.
"""

from dataclasses import replace

import numpy as np

from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.columns import Columns, Parsed
from fedbucket.tables.rows.encoding import Floats

LARGEST_LOG = 200.0  # limits the logarithm of a prediction, so that sums and squares of predictions stay finite


def predict_values(table: Table, scores: Floats, rows: Parsed) -> Floats:
    """Return the predictions for scores of shape (n, 1). A missing or negative exposure gives NaN."""
    if not table.has_log_link:
        if table.never_negative:
            return np.maximum(scores, 0.0)
        return scores
    rates: Floats = np.exp(np.minimum(scores, LARGEST_LOG))
    if table.exposure_column is None:
        return rates
    exposures = rows[table.exposure_column][:, None]
    return np.where(exposures >= 0, rates * exposures, np.nan)


def read_offsets(table: Table, rows: Columns) -> Floats:
    """Return the logarithm of each row's exposure, shape (n, 1); zeros for a model without an exposure column."""
    if table.exposure_column is None:
        return np.zeros((len(rows), 1))
    # Keep the logarithm finite if an exposure is zero, negative or missing. Unlike `maximum`, `fmax` replaces NaN.
    smallest_exposure = np.exp(-LARGEST_LOG)
    exposures = np.fmax(rows.values[table.exposure_column], smallest_exposure)
    return np.asarray(np.log(exposures)[:, None], np.float64)


def without_negative_amounts(table: Table, rows: Columns) -> Columns:
    """Replace negative targets by 0 if the model has the log link. Otherwise return the rows unchanged."""
    if not table.has_log_link:
        return rows
    amounts = np.maximum(rows.values[table.target], 0.0)
    return replace(rows, values={**rows.values, table.target: amounts})


def measure_tweedie_loss(log_means: Floats, amounts: Floats) -> tuple[Floats, Floats, Floats]:
    """Return each row's loss, and its first and second derivatives with respect to the log of the prediction."""
    sqrt_means = np.exp(np.clip(log_means, -LARGEST_LOG, LARGEST_LOG) / 2)
    losses = 2 * (sqrt_means - np.sqrt(amounts)) ** 2 / sqrt_means  # half the Tweedie deviance at power 1.5
    slopes = sqrt_means - amounts / sqrt_means
    curvatures = (sqrt_means + amounts / sqrt_means) / 2
    return losses, slopes, curvatures


def find_balancing_shift(predicted: Floats, amounts: Floats) -> float:
    """Return the logarithm of the factor that makes predictions add up to the amounts.

    One mean prediction is added to both totals, which keeps the logarithm finite if all amounts are 0.
    """
    pseudo_amount = max(float(predicted.mean()), np.exp(-LARGEST_LOG))
    observed_total = amounts.sum() + pseudo_amount
    predicted_total = predicted.sum() + pseudo_amount
    return float(np.log(observed_total / predicted_total))
