"""Evaluate an additive model on held-out rows in a study's last two rounds, with the sums of `learners.evaluation`."""

from fedbucket.learners.evaluation.risk_sums import RiskSums
from fedbucket.protocol.settings import Table
from fedbucket.table_models.additive.fit_sums import standardize
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.evaluation.error_sums import ErrorSums
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats


class EvaluationSums:
    """The two evaluation rounds of a table's additive model.

    Round 0 finds where the values lie: it places the bins of predicted risks or, for a numeric target, finds the limit
    to which errors are clipped. Round 1 then measures with those bins or that limit.
    """

    def __init__(self, table: Table, is_noised: bool = True) -> None:
        self._table = table
        self._sums = RiskSums(len(table.classes), is_noised) if table.classes else ErrorSums()
        self.size = self._sums.size

    def initial_state(self) -> State:
        """Return the tensors before the first round."""
        return self._sums.initial_state()

    def sum_rows(self, index: int, state: State, rows: Columns) -> Floats:
        """Return the sum of evaluation round `index`, 0 or 1."""
        outputs = AdditiveModel.from_state(self._table, state).outputs(rows.values)
        targets = rows.values[self._table.target]
        if self._table.classes:
            return self._sums.sum_rows(index, state, outputs, targets, rows.weights)
        # `ErrorSums` takes values in standard deviations from the target's centre.
        predicted = standardize(outputs[:, 0], state)
        observed = standardize(targets, state)
        return self._sums.sum_rows(index, state, predicted, observed, rows.weights)

    def step(self, index: int, state: State, total: Total) -> State:
        """Return the tensors that evaluation round `index` changes."""
        return self._sums.step(index, state, total)
