"""Read the figures of an additive study's evaluation, by the method that has computed its sums."""

import math

from fedbucket.learners.evaluation.figures import SHARES, Evaluation
from fedbucket.learners.evaluation.risk_figures import evaluate_risks
from fedbucket.learners.evaluation.risk_sums import read_risk_counts
from fedbucket.protocol.settings import Table
from fedbucket.table_models.additive.amounts.amount_evaluation import PART_WEIGHT, read_amount_figures
from fedbucket.table_models.additive.nodes import count_outputs
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.evaluation.error_figures import evaluate_errors
from fedbucket.table_models.evaluation.error_sums import read_error_moments
from fedbucket.table_models.retired.evaluations import (
    MOMENTS,
    is_rescaled,
    read_first_evaluation,
    read_rescaled_evaluation,
)
from fedbucket.table_models.sums.learner import State


def read_figures(table: Table, state: State) -> Evaluation:
    """Compute the metrics from the sums of the completed evaluation rounds."""
    if table.method == 1:
        return read_first_evaluation(table, state)
    if is_rescaled(state):
        return read_rescaled_evaluation(state)
    if table.has_log_link:
        return read_amount_figures(state)
    if table.classes:
        return evaluate_risks(read_risk_counts(state))
    return evaluate_errors(read_error_moments(state), AdditiveState(state).target_scale)


def estimate_study_noise(table: Table, state: State) -> float:
    """Estimate `StudyParameters.noise_sd` from the noise that the evaluation has recorded; 0 before the evaluation."""
    # The study's noise is what a single round would get if it spent the whole privacy budget. Approximately,
    #     recorded noise = study's noise × √(parts / last_round_share) / weight.
    # The last round has only a share of the budget, which it divides among `parts`, such as the classes' histograms.
    # Under the log link, the clients also multiply their sums by `weight`.
    if table.method == 1 and not table.classes:
        parts = MOMENTS
    else:
        parts = count_outputs(table)
    weight = PART_WEIGHT if table.has_log_link else 1.0
    last_round_share = SHARES[-1]
    return weight * AdditiveState(state).evaluation_noise_sd * math.sqrt(last_round_share / parts)
