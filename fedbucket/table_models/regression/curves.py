"""A survival study without inputs: one round counts events and censored rows, and spends the whole budget."""

from functools import cached_property

import numpy as np

from fedbucket.protocol.sums import SumRound
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.life_table import LifeTable
from fedbucket.table_models.regression.state import FitCounts
from fedbucket.table_models.regression.status import FitStatus, model_tensors
from fedbucket.table_models.sums.learner import State, SumLearner, Total
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats


class CurveLearner(SumLearner):
    """Estimates survival curves without a regression, with or without differential privacy."""

    adds_up = True  # a large table can be summed block by block

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        return (SumRound("curves", LifeTable(self.study.table).size, share=1.0),)

    def initial_state(self) -> State:
        return model_tensors(Design(self.study.table), is_noised=self.study.noise_sd > 0)

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        return LifeTable(self.study.table).sum_rows(rows)

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:  # a void round
            return {}
        life_table = LifeTable(self.study.table)
        rows, events = life_table.count(total.values)
        if self.study.is_private or rows > 0:  # a noised count can be negative although there are rows
            status = FitStatus.CONVERGED  # the curves need no iteration, so they are final
        else:
            status = FitStatus.TOO_FEW_ROWS
        return life_table.step(total) | {
            "model.counts": np.array(FitCounts(rows, responses=events)),
            "model.status": np.array([float(status)]),
            "model.fitted_rounds": np.ones(1),
        }
