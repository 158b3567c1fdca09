"""The additive learner without noise, on rows in one place: the local-only and pooled baselines."""

from collections.abc import Mapping

import numpy as np

from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import FIT
from fedbucket.table_models.additive.learner import AdditiveLearner
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.tables.rows.columns import Columns, Split

_MAX_ROUNDS = 60
_TOLERANCE = 1e-5  # the fit stops once a step predicts a smaller decrease in loss per row


def fit_without_noise(table: Table, rows: Columns) -> AdditiveModel:
    """Return the model fitted to convergence on `rows`."""
    return fit_sites_without_noise(table, {"": rows})  # a single site, which needs no id


def fit_sites_without_noise(table: Table, sites: Mapping[str, Columns]) -> AdditiveModel:
    """Return the model fitted to convergence on all sites' rows, with site effects if the table has them."""
    total_rows = max(sum(map(len, sites.values())), 1)
    learner = AdditiveLearner(StudyParameters(table, _MAX_ROUNDS, total_rows, noise_sd=0.0, sites=tuple(sites)))
    no_rows = slice(0)
    splits = {site: Split(training=rows, held_out=rows.take(no_rows)) for site, rows in sites.items()}

    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        fit = AdditiveState(state)
        # `remaining_loss` is the decrease in loss per row that the last step predicted.
        has_converged = fit.fitted_rounds > 1 and fit.remaining_loss < _TOLERANCE
        if planned.held_out:
            continue
        if planned.kind == FIT and has_converged:
            continue  # later rounds of other kinds, such as the calibration of the mean, must still run
        total = np.zeros(planned.size)
        for site, split in splits.items():
            total += learner.for_site(site).row_sum(round_, state, split)
        state = learner.advance(round_, state, Total(total, noise_sd=0.0))
    return AdditiveModel.from_state(table, state)
