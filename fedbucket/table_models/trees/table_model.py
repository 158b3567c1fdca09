"""Fitted boosted trees as users get them: with their evaluation, importances, losses and exports."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from fedbucket.learners.evaluation.figures import Evaluation
from fedbucket.learners.evaluation.risk_figures import evaluate_risks
from fedbucket.learners.evaluation.risk_sums import read_risk_counts
from fedbucket.learners.evaluation.state import EvaluationState
from fedbucket.learners.prediction.table_model import TableModel, check_tensors
from fedbucket.learners.results.made_up import MADE_UP_ROWS, MARK_COLUMN
from fedbucket.learners.results.stored_tables import ResultTable
from fedbucket.protocol.errors import InvalidTensorFile, SettingsError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category
from fedbucket.protocol.sums import State
from fedbucket.table_models.evaluation.calibration_line import RECALIBRATE, warn_of_slope
from fedbucket.table_models.evaluation.error_figures import evaluate_errors
from fedbucket.table_models.evaluation.error_sums import read_error_moments
from fedbucket.table_models.evaluation.presentation import NO_BETTER_THAN_CONSTANT
from fedbucket.table_models.sums.learner import StudyParameters
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.table_models.trees.forest import UNUSED
from fedbucket.table_models.trees.learner import TreesLearner
from fedbucket.table_models.trees.model import BoostedTrees, read_schedule
from fedbucket.table_models.trees.state import TreesState
from fedbucket.table_models.trees.xgboost_export import to_xgboost

if TYPE_CHECKING:
    from fedbucket.learners.prediction.onnx_graph import Graph

_NO_SPLITS = Notice(
    "no-better-than-constant",
    "No tree has a split, so the model predicts a constant: there are too few rows, or no input varies.",
)


@dataclass(frozen=True, eq=False, repr=False)
class TreesTableModel(TableModel):
    """The `TableModel` of `table.model = "trees"`.

    Attributes:
        has_counted_all: whether every site answered the round that counts the classes.
    """

    predictor: BoostedTrees
    evaluation: Evaluation | None = None
    state: State = field(default_factory=dict)
    has_counted_all: bool = True
    is_row_independent = True

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        numeric_inputs = [name for name, column in self.table.features.items() if not isinstance(column, Category)]
        ranges = TreesState(self.state).ranges.tolist()
        return {name: (low, high) for name, (low, high) in zip(numeric_inputs, ranges, strict=True)}

    @property
    def averages(self) -> tuple[float, ...] | None:
        # The intercept holds the logits of the classes' shares, and stays 0 until the classes are counted. Equal shares
        # give 0 too, so they also count as unknown.
        intercept = TreesState(self.state).intercept
        if not self.classes or not intercept.any() or not self.has_counted_all:
            return None
        shares = class_probabilities(intercept[None, :])[0]
        return tuple(self.order_outputs(shares).tolist())

    @property
    def importances(self) -> dict[str, float]:
        """Each input's share of the gain of all splits, the largest first."""
        columns = self.predictor.forest.columns  # shape (trees, splits): the input that each split tests
        is_used = columns != UNUSED
        gains = TreesState(self.state).gains[: len(columns)]  # only of the trees that early stopping kept
        split_gains = np.maximum(gains[is_used], 0)  # only a damaged file has a negative gain
        by_input = np.bincount(columns[is_used], weights=split_gains, minlength=len(self.table.features))
        total_gain = max(by_input.sum(), 1e-300)  # above 0 even if no tree has a split
        shares = by_input / total_gain
        by_name = dict(zip(self.table.features, shares.tolist(), strict=True))
        largest_first = sorted(by_name, key=lambda name: -by_name[name])
        return {name: by_name[name] for name in largest_first}

    @property
    def results(self) -> dict[str, Any]:
        if self.is_fitted:
            tables = [self._tabulate_importances(), self._tabulate_losses()]
        else:
            tables = []
        return super().results | {"tables": [table.model_dump(mode="json") for table in tables]}

    def add_onnx_scores(self, graph: "Graph", parsed: dict[str, str]) -> str:
        from fedbucket.table_models.trees.onnx_scores import tree_scores  # imports onnx

        return tree_scores(graph, self.predictor, parsed)

    def to_xgboost(self) -> bytes:
        attributes = {"privacy": self.privacy}
        if self.table.made_up:
            attributes[MARK_COLUMN] = str(MADE_UP_ROWS)
        return to_xgboost(self.predictor, self.state, attributes)

    def _tabulate_importances(self) -> ResultTable:
        return ResultTable(
            name="importance",
            title="Importance of each column",
            columns=("column", "share of the gain"),
            rows=tuple(self.importances.items()),
            notes=(
                "The gain is the training loss that a column's splits remove. It favours columns with many values.",
            ),
            chart="bars",
        )

    def _tabulate_losses(self) -> ResultTable:
        """Return the training and held-out loss by fitting round. A loss that was not measured is None."""
        fit = TreesState(self.state)
        if self.table.classes:
            loss_name = "Log loss"
            losses = fit.losses
        else:
            loss_name = "Mean squared error"
            losses = fit.losses * self.predictor.scale**2  # the fit measures errors of the standardised target

        # A step is a completed fitting round. Row k of `losses` has the two losses after k steps.
        training_steps, held_out_steps = fit.measured_steps.tolist()
        steps = int(max(training_steps, held_out_steps))
        rows = []
        for step, (training_loss, held_out_loss) in enumerate(losses[:steps].tolist()):
            training_cell = training_loss if step < training_steps else None
            held_out_cell = held_out_loss if step < held_out_steps else None
            rows.append((step, training_cell, held_out_cell))

        notes = [f"The model keeps {int(fit.kept_steps)} of {int(fit.fitted_rounds)} fitting rounds."]
        if held_out_steps:
            notes.append("The held-out loss chose that number, which slightly flatters the held-out metrics.")
        return ResultTable(
            name="loss",
            title=f"{loss_name} by round",
            columns=("fitting rounds", "training rows", "held-out rows"),
            rows=tuple(rows),
            notes=tuple(notes),
            chart="lines",
        )


def load_trees(file: TableModelFile, source: str) -> TreesTableModel:
    """Return the model in a file; raises InvalidTensorFile if it is damaged."""
    table = file.table
    state = file.state
    try:
        # `rows` is a placeholder: only the schedule and the shapes of the initial tensors are used.
        learner = TreesLearner(StudyParameters(table, read_schedule(table, state).rounds, rows=1, noise_sd=0.0))
    except (InvalidTensorFile, SettingsError) as error:
        raise InvalidTensorFile(f"{source}: {error}") from error
    check_tensors(file, {name: tensor.shape for name, tensor in learner.initial_state().items()}, source)
    model = BoostedTrees.from_state(table, learner.schedule, state)
    is_fitted = TreesState(state).fitted_rounds > 0
    try:
        evaluation = _read_evaluation(model, state).without(file.find_missing("evaluation"))
    except (LookupError, ValueError, TypeError) as error:
        raise InvalidTensorFile(f"{source}: its evaluation is damaged: {error}") from error
    notices = _list_notices(model, evaluation) if is_fitted else ()
    if table.classes and not evaluation.withheld:
        notices += tuple(warn_of_slope(read_risk_counts(state), RECALIBRATE))
    return TreesTableModel(
        model,
        file.privacy,
        is_fitted,
        evaluation=evaluation,
        state=state,
        notices=notices,
        has_counted_all=file.find_missing("zoom") is None,
    )


def _read_evaluation(model: BoostedTrees, state: State) -> Evaluation:
    if not EvaluationState(state).completed or not TreesState(state).fitted_rounds:
        return Evaluation(withheld="the model has not been evaluated on held-out rows")
    if model.table.classes:
        return evaluate_risks(read_risk_counts(state))
    return evaluate_errors(read_error_moments(state), model.scale)


def _list_notices(model: BoostedTrees, evaluation: Evaluation) -> tuple[Notice, ...]:
    if (model.forest.columns == UNUSED).all():
        return (_NO_SPLITS,)
    if model.table.classes:
        name = "auc"
        score_of_constant = 0.5
    else:
        name = "r2"
        score_of_constant = 0.0
    if name not in evaluation.metrics:
        return ()
    lower_confidence_limit, _ = evaluation.metrics[name].ends
    if lower_confidence_limit <= score_of_constant:
        return (NO_BETTER_THAN_CONSTANT,)
    return ()
