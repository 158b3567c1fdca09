"""A fitted table model that scores raw rows. It needs no torch."""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.exchange.errors import InvalidTensorFile, TaskError
from fedbucket.exchange.settings import Category, Table
from fedbucket.learners.additive.evaluation import Evaluation, list_warnings, read_evaluation
from fedbucket.learners.additive.model import AdditiveModel
from fedbucket.learners.additive.nodes import count_outputs, terms_of
from fedbucket.learners.model_file import TableModelFile
from fedbucket.learners.regression.design import Design
from fedbucket.learners.regression.estimates import Estimates, describe_problem, estimate
from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.regression.status import Status, model_tensors
from fedbucket.learners.sum_learner import State
from fedbucket.models.dense import DenseModel, dense_shapes
from fedbucket.models.frames import frame_blocks
from fedbucket.models.input_check import InputCheck
from fedbucket.tables.columns import parse_block, read_split
from fedbucket.tables.encoding import Floats, ends
from fedbucket.tables.reading import Block


@dataclass(frozen=True, eq=False, repr=False)
class TableModel:
    """A model of a table, with its encoding.

    Attributes:
        predictor: computes the outputs of parsed rows.
        privacy: the privacy statement.
        is_fitted: whether any fitting round was completed. Otherwise the model refuses to predict.
        warnings: what to know before relying on it.
        evaluation: its noised metrics on the clients' held-out rows; None unless the model is additive.
    """

    predictor: AdditiveModel | DenseModel | RegressionModel
    privacy: str
    is_fitted: bool
    warnings: tuple[str, ...] = ()
    evaluation: Evaluation | None = None

    def __repr__(self) -> str:
        return f"<fedbucket.TableModel: {self.table.model} {self.table.task} of {self.table.target!r}>"

    @property
    def table(self) -> Table:
        """The agreed schema."""
        return self.predictor.table

    @property
    def classes(self) -> tuple[str, ...]:
        """The class names, in the order of the columns of `predict_proba`; empty for a regression or survival."""
        return () if self.table.survival else self.table.classes

    @property
    def prediction_name(self) -> str:
        """What the predictions are, as the head of their column."""
        if not isinstance(self.predictor, RegressionModel) or self.table.survival is None:
            return "prediction"
        return "hazard_ratio" if self.predictor.cumulative_hazard is None else "risk"

    @property
    def estimates(self) -> Estimates | None:
        """The coefficient table and survival curves of a "glm" or "survival" model; None for any other."""
        return estimate(self.predictor) if isinstance(self.predictor, RegressionModel) else None

    def at_horizon(self, horizon: float, own_rows: str | Path | None = None) -> "TableModel":
        """Return the survival model that predicts the risk of an event up to `horizon`, instead of hazard ratios.

        Args:
            own_rows: your site's table. A Cox model, fitted without privacy, takes its baseline hazard from it.

        Raises:
            TaskError: it is no survival model, the horizon lies beyond the data, or `own_rows` is needed.
        """
        if not isinstance(self.predictor, RegressionModel):
            raise TaskError(f'a horizon needs table.model = "survival", got "{self.table.model}"')
        rows = read_split(own_rows, self.table).training if own_rows and not self.predictor.is_noised else None
        return replace(self, predictor=self.predictor.at_horizon(horizon, rows))

    @property
    def ranges(self) -> dict[str, tuple[float, float]]:
        """The learned or agreed range of each numeric and date input. Dates are in ordinal days."""
        if isinstance(self.predictor, RegressionModel):
            return self.predictor.ranges
        columns = self.table.features
        if isinstance(self.predictor, DenseModel):
            return {name: ends(column) for name, column in columns.items() if not isinstance(column, Category)}
        learned = zip(columns, self.predictor.ranges[:-1].tolist(), strict=True)
        return {name: (low, high) for name, (low, high) in learned if not isinstance(columns[name], Category)}

    def predict(self, frame: Any, *, allow_out_of_range: bool = False) -> NDArray[Any]:
        """Return the most probable class name of each row, or its predicted value, shape (n,).

        Warns of unknown categories, and of values that are missing, unreadable or outside the model's range.

        Args:
            frame: a pandas data frame, or a dict of columns. Columns that the model does not use are ignored.
            allow_out_of_range: score 20 rows or more even if most of a column is out of range or unreadable.

        Raises:
            TaskError: the model is not fitted, or a column is missing or mostly out of range.
        """
        return self.decide(self._score_frame(frame, allow_out_of_range))

    def predict_proba(self, frame: Any, *, allow_out_of_range: bool = False) -> Floats:
        """Return the probabilities of `classes`, shape (n, classes). Arguments and errors are those of `predict`."""
        if not self.classes:
            raise TaskError(f"the model is a regression of {self.table.target!r} and has no classes: use predict")
        return self._score_frame(frame, allow_out_of_range)

    def score_block(self, block: Block, check: InputCheck) -> Floats:
        """Return the probabilities, shape (n, classes), or values, shape (n, 1), of rows of text, and check them."""
        parsed = parse_block(self.table.features, block)
        check.add(block, parsed)
        return self.predictor.outputs(parsed)

    def decide(self, outputs: Floats) -> NDArray[Any]:
        """Return the predictions for the outputs of `score_block`."""
        return np.array(self.classes, object)[outputs.argmax(axis=1)] if self.classes else outputs[:, 0]

    def require_fitted(self, source: str) -> None:
        """Raise TaskError unless a fitting round was completed, and the fit has estimates."""
        if (
            isinstance(self.predictor, RegressionModel)
            and self.is_fitted
            and (problem := describe_problem(self.predictor))
        ):
            raise TaskError(f"{source} has no estimates. {problem}")
        if not self.is_fitted:
            raise TaskError(
                f"{source} has no fitted round, so its predictions would mean nothing. "
                "`fedbucket status` shows how far the federation is"
            )

    def _score_frame(self, frame: Any, allow_out_of_range: bool) -> Floats:
        self.require_fitted("the model")
        check = InputCheck(self.table, self.ranges)
        outputs = [self.score_block(block, check) for block in frame_blocks(self.table, frame)]
        if not allow_out_of_range:
            check.refuse_mismatch("the data frame", "allow_out_of_range=True")
        if notes := check.list_notes():
            warnings.warn("\n".join(notes), stacklevel=3)
        return np.concatenate([np.empty((0, len(self.classes) or 1)), *outputs])


def build_model(file: TableModelFile, source: str, is_trained: bool = True) -> TableModel:
    """Return the model in a file's tensors.

    Args:
        is_trained: whether any round was averaged. An additive model records that itself.

    Raises:
        TaskError: the file holds statistics.
        InvalidTensorFile: the tensors do not fit the schema, or are not finite.
    """
    table, state = file.table, file.state
    if table.model == "statistics":
        raise TaskError(f"{source} holds the histograms of `fedbucket statistics`, not a model: use `fedbucket run`")
    if table.is_regression:
        return _build_regression(file, source)
    if table.model != "additive":
        shapes = dense_shapes(table)
        _check_tensors(state, shapes | {name: None for name in state if name not in shapes}, table, source)
        return TableModel(DenseModel.from_state(table, state), file.privacy, is_trained)
    _check_tensors(state, _additive_shapes(table), table, source)
    additive = AdditiveModel.from_state(table, state)
    if file.is_personalized:
        return TableModel(additive, file.privacy, is_fitted=True)
    try:
        found, evaluation = tuple(list_warnings(table, state)), read_evaluation(table, state)
    except (LookupError, ValueError, TypeError) as error:
        raise InvalidTensorFile(f"{source}: its evaluation is damaged: {error}") from error
    return TableModel(
        additive, file.privacy, additive.fitted_rounds > 0, found if additive.fitted_rounds else (), evaluation
    )


def _build_regression(file: TableModelFile, source: str) -> TableModel:
    shapes = {name: tensor.shape for name, tensor in model_tensors(Design(file.table), is_noised=False).items()}
    _check_tensors(file.state, shapes, file.table, source)
    if file.state["model.status"][0] not in list(Status):
        raise InvalidTensorFile(f"{source}: 'model.status' is damaged")
    model = RegressionModel(file.table, file.state)
    is_loud = model.status == Status.TOO_NOISY
    notes = ("the noise is large for these rows, so the coefficients are shrunk and have no intervals",) * is_loud
    return TableModel(model, file.privacy, model.fitted_rounds > 0, notes)


def _additive_shapes(table: Table) -> dict[str, tuple[int, ...]]:
    terms, outputs = terms_of(table), count_outputs(table)
    nodes = int(terms[-1].nodes.stop)
    return {
        "model.knots": (nodes,),
        "model.effects": (nodes, outputs),
        "model.intercept": (outputs,),
        "model.mass": (nodes,),
        "model.ranges": (len(terms), 2),
        "model.fitted_rounds": (1,),
    }


def _check_tensors(state: State, shapes: Mapping[str, tuple[int, ...] | None], table: Table, source: str) -> None:
    for name, shape in shapes.items():
        if (found := state[name].shape if name in state else None) != shape:
            raise InvalidTensorFile(
                f'{source} is not the built-in "{table.model}" model of this [table]: '
                f"expected {shape or 'no tensor'} for {name!r}, got {'none' if found is None else found}"
            )
        if not np.isfinite(state[name]).all():
            raise InvalidTensorFile(
                f"{source}: {name!r} has NaN or infinite values: training diverged, or it is damaged"
            )
