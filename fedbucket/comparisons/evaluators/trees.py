"""Fit the baselines of a study of boosted trees."""

import numpy as np

from fedbucket.comparisons.evaluators.sums import SumEvaluator
from fedbucket.protocol.sums import Total
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.table_models.trees.learner import TreesLearner
from fedbucket.table_models.trees.model import BoostedTrees
from fedbucket.tables.rows.columns import Columns, Split

_VALIDATION_STRIDE = 10  # every tenth row of a baseline is used for early stopping, the same share as in scikit-learn


class TreesEvaluator(SumEvaluator):
    """The evaluator of boosted trees."""

    def _fit_rows(self, rows: Columns) -> BoostedTrees:
        """Fit the federated algorithm to rows in memory. A tenth of the rows is set aside for early stopping."""
        row_numbers = np.arange(1, len(rows) + 1)
        is_held_out = row_numbers % _VALIDATION_STRIDE == 0
        split = Split(training=rows.take(~is_held_out), held_out=rows.take(is_held_out))
        learner = TreesLearner(StudyParameters(self.table, self.settings.rounds, len(rows), noise_sd=0.0))
        state = learner.initial_state()
        for round_, planned in enumerate(learner.plan):
            # Skip the final evaluation rounds. The fitting rounds measure the held-out loss for early stopping.
            if not planned.held_out:
                total = Total(learner.row_sum(round_, state, split), noise_sd=0.0)
                state = learner.advance(round_, state, total)
        return BoostedTrees.from_state(self.table, learner.schedule, state)
