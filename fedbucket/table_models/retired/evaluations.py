"""Read the evaluation of a stored additive model with `table.method = 1`, or one that `table.rescale` has stretched."""

from dataclasses import replace

import numpy as np

from fedbucket.learners.evaluation.figures import Evaluation
from fedbucket.learners.evaluation.risk_bins import RiskBins, expit, logit
from fedbucket.learners.evaluation.risk_figures import evaluate_risks
from fedbucket.learners.evaluation.risk_sums import RiskCounts, read_risk_counts
from fedbucket.learners.evaluation.state import EvaluationState
from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.protocol.settings import Table
from fedbucket.table_models.evaluation.error_figures import evaluate_errors
from fedbucket.table_models.evaluation.error_sums import ErrorMoments
from fedbucket.table_models.sums.learner import State

MOMENTS = 4  # for a numeric target, method 1 summed rows, deviations from the centre, their squares, and squared errors
_LINE = "rescaling.line"  # the applied intercept and slope, and the slope's standard error; zeros if none was applied


def read_first_evaluation(table: Table, state: State) -> Evaluation:
    """Return the evaluation of method 1, which records neither the risks within a bin nor the clipped rows."""
    stored = EvaluationState(state)
    if table.classes:
        # The edges were padded by repeating the last one, so the unused bins lie just before the last bin.
        edges = np.unique(stored.counted_edges)
        counts = np.concatenate([stored.counts[..., : len(edges)], stored.counts[..., -1:]], axis=-1)
        return evaluate_risks(RiskCounts(RiskBins(edges), counts, stored.noise_sd))
    sums = np.append(stored.counts, 0.0)  # as if no row had been clipped
    noise_sds = np.append(np.full(len(stored.counts), stored.noise_sd), 0.0)
    return evaluate_errors(ErrorMoments(sums, noise_sds, limit=0.0))  # without clipped rows, the limit is not used


def is_rescaled(state: State) -> bool:
    """Return whether the model's log-odds were stretched after its held-out rows were counted."""
    return _LINE in state and bool(state[_LINE].any())


def read_rescaled_evaluation(state: State) -> Evaluation:
    """Return the metrics of the stretched model. Every row stays in its bin, whose edges move."""
    intercept, slope, error = state[_LINE].tolist()
    counts = read_risk_counts(state)
    edges = expit(intercept + slope * logit(counts.bins.edges))
    moved = replace(counts, bins=RiskBins(edges), loss_offset=None, risk_offset=None)  # the offsets no longer apply
    return evaluate_risks(moved).model_copy(update={"rescaled_by": estimate_from_sd(slope, error)})
