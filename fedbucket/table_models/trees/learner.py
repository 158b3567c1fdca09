"""The learner of boosted trees. It plans the rounds, and passes each round to the module that implements it.

1. "grid" counts each numeric column's values on a coarse grid, to find the *spans* (intervals) that contain values.
2. "zoom" counts more finely within the spans, to place the bins.
3. Each "fit" round sums losses and histograms. Unless it is void, it is one *step* of growing the trees.
4. Two "evaluation" rounds score the model on the held-out rows.
"""

from functools import cached_property

import numpy as np

from fedbucket.learners.evaluation.risk_sums import RiskSums
from fedbucket.protocol.errors import SettingsError, TaskError
from fedbucket.protocol.settings import Category
from fedbucket.protocol.settings.tables.model_entry import EVALUATION_ROUNDS
from fedbucket.protocol.settings.tables.models import BINNING_ROUNDS
from fedbucket.protocol.sums import FIT, State, SumRound, Total
from fedbucket.table_models.evaluation.error_sums import ErrorSums
from fedbucket.table_models.sums.learner import StudyParameters, SumLearner
from fedbucket.table_models.trees.binning import MAX_NUMBERS, BinFinder
from fedbucket.table_models.trees.forest import empty_forest, round_increments
from fedbucket.table_models.trees.growing import count_steps, grow, initial_progress
from fedbucket.table_models.trees.histograms import LOSSES, STEP, StepSums
from fedbucket.table_models.trees.model import BoostedTrees
from fedbucket.table_models.trees.schedule import Schedule
from fedbucket.table_models.trees.state import TreesState
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

_MAX_ROWS = 40_000_000  # with more declared rows, secure aggregation cannot add the histograms without rounding
# Each sum is a multiple of the rounding unit `STEP`, and float64 is exact up to 2⁵³ such units. One client's sum must
# stay well below that, so that the total of several is still exact.
_LARGEST_SUM = 2.0**50 * STEP
_LARGEST_TOTAL = 1e15  # keeps the parent's arithmetic finite, whatever a client sends
_LARGEST_TARGET = 1e100  # keeps a standardised target finite, whatever scale the parent sends


class TreesLearner(SumLearner):
    """Places bins, grows trees and evaluates them, from sums without noise.

    Raises:
        SettingsError: the table or the study is too large.
    """

    adds_up = True  # the sums over separate blocks of rows add up to the sum over the whole table

    def __init__(self, study: StudyParameters) -> None:
        super().__init__(study)
        table = study.table
        numeric = [not isinstance(column, Category) for column in table.features.values()]
        if sum(numeric) >= MAX_NUMBERS:
            raise SettingsError("table.columns", [f"boosted trees take fewer than {MAX_NUMBERS} numeric columns"])
        if study.rows > _MAX_ROWS:
            raise SettingsError("client.examples", [f"boosted trees take at most {_MAX_ROWS:,} rows in all"])
        self.schedule = Schedule(table, study.rounds)
        numeric_bins = [bins for bins, is_numeric in zip(self.schedule.bins, numeric, strict=True) if is_numeric]
        self._bin_finder = BinFinder(table, bins=max(numeric_bins, default=2))  # 2 bins (present, missing) need no cut
        self._evaluation = RiskSums(len(table.classes), is_noised=False) if table.classes else ErrorSums()
        self._first_evaluation_round = BINNING_ROUNDS + study.rounds

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        classes = len(self.study.table.classes)
        training_rounds = self._first_evaluation_round
        share = 1 / training_rounds  # equal shares: without noise, they do not affect the fit
        evaluation = SumRound("evaluation", self._evaluation.size, 1 / EVALUATION_ROUNDS, held_out=True)
        # A binning round's sum starts with the class counts, and a fitting round's with two loss summaries.
        return (
            SumRound("grid", classes + self._bin_finder.grid_size, share),
            SumRound("zoom", classes + self._bin_finder.zoom_size, share),
            *(SumRound(FIT, 2 * LOSSES + size, share) for size in self.schedule.sizes),
            *[evaluation] * EVALUATION_ROUNDS,
        )

    def initial_state(self) -> State:
        forest = empty_forest(self.schedule) | initial_progress(self.schedule)
        return {**forest, **self._bin_finder.initial_state(), **self._evaluation.initial_state()}

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        """Return a client's exact sum. A fitting round also has the loss on the held-out rows.

        Raises:
            InvalidTensorFile: `state` has other tensors than this learner's.
            TaskError: a total of such sums could lose digits or wrap around.
        """
        planned = self.plan[round_]
        state = self.sanitize(state)
        if planned.kind != FIT:
            rows = split.held_out if planned.held_out else split.training
            return self.sum_rows(round_, state, rows)

        # `state` comes from the parent, and could claim more steps than there have been fitting rounds. Limit the
        # count, because this round's upload has no room for the histograms of a later step.
        step = min(count_steps(self.schedule, state), round_ - BINNING_ROUNDS)
        sums = StepSums(self.study.table, self.schedule, state, step)
        # The sum has a loss summary of the training rows, one of the held-out rows, and then the histograms.
        # Each summary has `LOSSES` elements.
        total = np.zeros(planned.size)
        training_losses, held_out_losses, histograms = np.split(total, [LOSSES, 2 * LOSSES])  # views of `total`
        training_losses[:] = sums.sum_histograms(split.training, histograms)  # also fills `histograms`
        held_out_losses[:] = sums.sum_losses(split.held_out)
        return self.finish_sum(round_, total)

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        """Return a client's sum unchanged; raises TaskError if that of a fitting round is too large."""
        if self.plan[round_].kind != FIT:
            return total
        largest_magnitude = max(total.max(), -total.min())
        if not largest_magnitude < _LARGEST_SUM:  # also true for NaN
            raise TaskError(
                f"a sum over the rows is not below {_LARGEST_SUM:.1e}, so the total could wrap around. Nothing was "
                "sent: the global model does not fit these rows. Check the target's unit, and run `fedbucket verify`"
            )
        return total

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        table = self.study.table
        kind = self.plan[round_].kind
        targets = rows.values[table.target]
        if kind == "evaluation":
            return self._sum_evaluation(round_ - self._first_evaluation_round, state, rows)
        if kind == FIT:
            no_rows = rows.take(slice(0))
            return self.row_sum(round_, state, Split(training=rows, held_out=no_rows))
        class_counts = np.zeros(len(table.classes))
        if table.classes:
            class_counts = np.bincount(targets, minlength=len(table.classes)).astype(np.float64)
        if kind == "grid":
            return np.append(class_counts, self._bin_finder.count_on_grid(rows.values))
        return np.append(class_counts, self._bin_finder.count_in_spans(state, rows.values))

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        """Return the next global model's tensors.

        In the base class, `row_sum` multiplies by `ROW_NORM`, a safety margin for privacy, and `advance` divides by it.
        Trees have no differential privacy, and do neither.
        """
        state = self.sanitize(state)
        if total is not None:
            total = Total(np.clip(total.values, -_LARGEST_TOTAL, _LARGEST_TOTAL), noise_sd=0.0, coverage=total.coverage)
        return self.sanitize({**state, **self.step(round_, state, total)})

    def step(self, round_: int, state: State, total: Total | None) -> State:
        """Return the tensors that a round changes. A void round changes nothing."""
        kind = self.plan[round_].kind
        if total is None:
            return {}
        if kind == "evaluation":
            return self._evaluation.step(round_ - self._first_evaluation_round, state, total)
        if kind == FIT:
            spans = TreesState(state).spans  # the intervals of values that the first binning round chose
            # The spans are all 0 if that round was void. A table of only categories has no spans, and needs none.
            has_bins = spans.any() or spans.size == 0
            if has_bins:
                return grow(self.study.table, self.schedule, state, total.values)
            return {}
        class_counts, counts = np.split(total.values, [len(self.study.table.classes)])
        if kind == "grid":
            bins = self._bin_finder.read_grid(counts)
        else:
            bins = self._bin_finder.read_spans(state, counts)
        return {**bins, "model.intercept": self._choose_intercept(class_counts)}

    def _choose_intercept(self, class_counts: Floats) -> Floats:
        """Return the scores before the first tree: the classes' logits, or 0 for a standardised numeric target."""
        if not len(class_counts):
            return np.zeros(1)
        logits = np.log(np.maximum(class_counts, 0) + 0.5)  # half a row keeps the logit of an empty class finite
        # Two classes share one score, the log odds. More classes have one centred logit each.
        if len(class_counts) == 2:
            return round_increments(logits[1:] - logits[0])
        return round_increments(logits - logits.mean())

    def _sum_evaluation(self, index: int, state: State, rows: Columns) -> Floats:
        model = BoostedTrees.from_state(self.study.table, self.schedule, state)
        targets = rows.values[self.study.table.target]
        if isinstance(self._evaluation, RiskSums):
            return self._evaluation.sum_rows(index, state, model.outputs(rows.values), targets, rows.weights)
        with np.errstate(over="ignore"):
            observed = np.clip((targets - model.centre) / model.scale, -_LARGEST_TARGET, _LARGEST_TARGET)
        predicted = model.scores(rows.values)[:, 0]
        if self.study.table.never_negative:
            standardized_zero = -model.centre / model.scale
            predicted = np.maximum(predicted, standardized_zero)
        return self._evaluation.sum_rows(index, state, predicted, observed, rows.weights)
