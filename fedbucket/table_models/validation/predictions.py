"""Compute the predictions that a validation study assesses. They come from a pinned model, a column or a score.

A *pinned* model is a model file whose SHA-256 is part of the study's settings. A *score* is a published formula, whose
coefficients or points are written in the settings.

With differential privacy, not even the last bit of a row's prediction may depend on other rows. The parent chooses the
model and the histograms' bins, so it could put many predictions right at a bin's edge. Adding one row could then move
them all across that edge, and change the sum by more than the noise hides.
"""

from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.kinds import kind_named
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.model_file import read_model_file
from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.protocol.settings.retired import LAST_RELEASE
from fedbucket.protocol.settings.tables.validation import Score, Steps, Validation
from fedbucket.protocol.sums import State
from fedbucket.table_models.sums.per_site import SHARED_PREFIX
from fedbucket.table_models.sums.ranges import within_agreed_range
from fedbucket.table_models.sums.softmax import exp_nonpositive
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

PINNED_MODEL_KEY = f"{SHARED_PREFIX}model"  # the state key of the model file, packed six bytes per float64
NO_BASELINE_HAZARD = (
    "this Cox model has no baseline hazard, and one from a site's own rows cannot be used under differential privacy: "
    "turn differential privacy off, or give the model as a score with `baseline_survival`"
)
_BYTES_PER_NUMBER = 6  # float64 holds integers of up to 53 bits exactly
_LARGEST_NUMBER = 256.0**_BYTES_PER_NUMBER - 1
_RANGE_MARGIN = 0.1  # a value is an outlier if it lies outside the model's range by more than this share of its width


def section_of(table: Table) -> Validation:
    """Return the `[table.validation]` section of a validation study."""
    assert table.validation is not None, "a validation study has this section"
    return table.validation


def event_of(table: Table) -> int:
    """Return the index of the class whose risk is predicted. The default is the second class."""
    event = section_of(table).event
    if event is None:
        return 1
    return table.classes.index(event)


def pack_file(data: bytes) -> Floats:
    """Return a file as whole numbers that float64 holds exactly."""
    padding = bytes(-len(data) % _BYTES_PER_NUMBER)  # zeros that complete the last number
    groups = np.frombuffer(data + padding, np.uint8).reshape(-1, _BYTES_PER_NUMBER)
    integers = np.pad(groups, ((0, 0), (0, 8 - _BYTES_PER_NUMBER))).view("<u8")  # the high bytes are 0
    return integers[:, 0].astype(np.float64)


def unpack_pinned(table: Table, state: State) -> bytes:
    """Return the pinned model's file; raises InvalidTensorFile if the state holds a file with a different digest."""
    pinned = section_of(table).model
    assert pinned is not None, "the study validates a model"
    # Clipping only keeps the cast in range. The digest below detects a file that was changed.
    integers = np.clip(state[PINNED_MODEL_KEY], 0, _LARGEST_NUMBER).astype("<u8")
    low_bytes = integers.view(np.uint8).reshape(-1, integers.itemsize)[:, :_BYTES_PER_NUMBER]
    data = low_bytes.tobytes()[: pinned.size]
    if sha256(data) != pinned.sha256:
        raise InvalidTensorFile(f"the model to validate does not have the SHA-256 that the study pins, {pinned.sha256}")
    return data


def open_pinned(table: Table, state: State, is_private: bool) -> TableModel:
    """Return the pinned model; raises InvalidTensorFile or TaskError.

    These errors do not depend on the data, so they leak nothing.
    """
    model = load_model(unpack_pinned(table, state))
    check_model(table, model, is_private)
    return model


@lru_cache(maxsize=2)
def load_model(data: bytes) -> TableModel:
    """Return the fitted table model in a file; raises InvalidTensorFile or TaskError."""
    source = "the model to validate"
    file = read_model_file(data, source)
    if file is None or not file.table.uses_sums:
        raise TaskError(
            f"{source}: expected an additive model, boosted trees, a GLM or a survival model. For any other, add its "
            "predictions to the tables, and validate that column"
        )
    if file.is_personalized:
        raise TaskError(f"{source} is personalised, and every party would get it: validate the global model")
    if kind_named(file.table.model).needs_torch:
        raise TaskError(f"{source} needs PyTorch: add its predictions to the tables, and validate that column")
    model = kind_named(file.table.model).load(file, source)
    model.require_fitted(source)
    return model


def check_model(table: Table, model: TableModel, is_private: bool) -> None:
    """Raise TaskError unless the model is of the pinned kind, and predicts this table's outcome from its columns."""
    section = section_of(table)
    model_table = model.table
    if section.model is None or section.model.kind != model_table.model:
        raise TaskError(f'the model to validate is of the kind "{model_table.model}", which the study does not name')
    if model_table.version != table.version:
        problem = f"the model to validate reads cells by a retired method (table.version = {model_table.version})"
        raise TaskError(f"{problem}: validate it with fedbucket {LAST_RELEASE}, or train it again")
    agreed_columns = _select_readings(table, model_table)
    fitted_columns = _select_readings(model_table, model_table)
    agreed_outcome = agreed_columns.get(model_table.target)
    fitted_outcome = fitted_columns[model_table.target]
    if isinstance(agreed_outcome, Numeric) and isinstance(fitted_outcome, Numeric):
        # The study may choose the outcome's range. It sets the scale of the errors, and affects no prediction.
        fitted_columns[model_table.target] = fitted_outcome.model_copy(update={"range": agreed_outcome.range})
    for name in (*model_table.features, model_table.target):
        if agreed_columns.get(name) != fitted_columns[name]:
            raise TaskError(f"the model to validate has another definition of {name!r} than the study")
    predicts_survival = model_table.survival is not None
    validates_survival = section.time is not None
    if model_table.target != table.target or predicts_survival != validates_survival:
        raise TaskError(f"the model to validate does not predict this study's outcome, {table.target!r}")
    if section.horizon is None:
        return
    # `needs_own_rows` marks a Cox model whose baseline hazard must be estimated from the site's rows.
    if not model.needs_own_rows:
        model.at_horizon(section.horizon)  # raises if the horizon is beyond the model's grid
    elif is_private:
        raise TaskError(NO_BASELINE_HAZARD)


def find_valid_cells(table: Table, rows: Columns) -> dict[str, NDArray[np.bool_]]:
    """Return a mask of the rows with a usable value, for each required input and for the survival time."""
    section = section_of(table)
    valid = {}
    for name in list_required(section):
        column = table.columns[name]
        values = rows.values[name]
        if isinstance(column, Category):
            valid[name] = values < len(column.levels)  # a higher index stands for an unlisted level
        else:
            valid[name] = ~np.isnan(within_agreed_range(column, values))
    if section.time is not None:
        valid[section.time] &= rows.values[section.time] >= 0
    return valid


def find_complete(table: Table, rows: Columns) -> NDArray[np.bool_]:
    """Return a mask of the rows whose required values are all valid.

    A risk that comes from a column or a score must also lie between 0 and 1.
    """
    is_complete = np.ones(len(rows), bool)
    for is_valid in find_valid_cells(table, rows).values():
        is_complete &= is_valid
    if section_of(table).model is None and table.classes:
        risks = predict_from_column_or_score(table, rows)
        is_complete &= (risks >= 0) & (risks <= 1)
    return is_complete


def list_required(section: Validation) -> list[str]:
    """Return the columns without which a row is left out."""
    columns = set(_list_inputs(section))
    columns.update(name for name in (section.column, section.time) if name)
    return sorted(columns)


def _list_inputs(section: Validation) -> list[str]:
    """Return the columns that a score or a pinned model requires."""
    if section.score:
        return list(section.score.kinds)  # `kinds` is keyed by the score's columns
    if section.model:
        return list(section.model.required)
    return []


def find_unfamiliar(model: TableModel, rows: Columns) -> dict[str, NDArray[np.bool_]]:
    """Mark, for each input, the rows with an unlisted level, an outlying value or an unexpected missing value."""
    unfamiliar = {}
    ranges = model.ranges
    for name, column in model.table.features.items():
        values = rows.values[name]
        if isinstance(column, Category):
            unfamiliar[name] = values >= len(column.levels)
            continue
        if column.missing is None:  # the column's definition does not expect missing values
            unfamiliar[name] = np.isnan(values)
        else:
            unfamiliar[name] = np.zeros(len(values), bool)
        low, high = ranges.get(name, (-np.inf, np.inf))
        margin = _RANGE_MARGIN * (high - low)
        if margin > 0:  # find no outliers if the range is a single value, as heavy noise can make it
            unfamiliar[name] |= (values < low - margin) | (values > high + margin)
    return unfamiliar


def score_rows(model: TableModel, rows: Columns, is_private: bool) -> Floats:
    """Return a model's outputs. `rows` must not be empty, and a row that the model cannot score gets NaN."""
    with np.errstate(all="ignore"):
        if not is_private or model.is_row_independent:
            return model.predictor.outputs(rows.values)
        # Score one row at a time, so that rounding cannot depend on the other rows.
        return np.concatenate([model.predictor.outputs(row.values) for row in rows.chunks(1)])


def predict(table: Table, state: State, rows: Columns, is_private: bool, client: str = "") -> Floats:
    """Return the predictions to validate.

    The shape is (n, 1) for an event's risk or a regression, and (n, classes) for more than two classes.
    """
    section = section_of(table)
    if section.model is None:
        return predict_from_column_or_score(table, rows)[:, None]
    model = open_pinned(table, state, is_private).at_site(client)
    if len(rows) == 0:
        num_outputs = len(model.classes) or 1  # a model without classes has one output
        outputs = np.empty((0, num_outputs))
    else:
        with np.errstate(all="ignore"):
            outputs = _apply_model(model, section, rows, is_private)
    if outputs.shape[1] == 2:  # of two classes, keep only the event's risk
        return outputs[:, [event_of(table)]]
    return outputs


def _apply_model(model: TableModel, section: Validation, rows: Columns, is_private: bool) -> Floats:
    if section.horizon is not None:
        try:
            model = model.with_baseline(section.horizon, rows)
        except TaskError:  # only without privacy: the site has no event, or no follow-up up to the horizon
            return np.full((len(rows), 1), np.nan)
    return score_rows(model, rows, is_private)


def predict_from_column_or_score(table: Table, rows: Columns) -> Floats:
    """Return the predictions of a column or a score, shape (n,)."""
    section = section_of(table)
    with np.errstate(all="ignore"):
        if section.score:
            return _apply_score(table, section.score, rows)
        return rows.values[str(section.column)]


def _apply_score(table: Table, score: Score, rows: Columns) -> Floats:
    """Return a score's predictions. Only elementwise arithmetic is used, so no row affects another's rounding."""
    total = np.full(len(rows), score.intercept)
    for name in sorted(score.kinds):  # the score's columns
        column = table.columns[name]
        values = rows.values[name]
        # A category's coefficient is a dict with the points of each level. A numeric column's is a slope.
        coefficient = score.coefficients.get(name, 0.0)
        if isinstance(column, Category):
            by_level = coefficient if isinstance(coefficient, dict) else {}
            level_points = [by_level.get(level, 0.0) for level in column.levels]
            level_points.append(np.nan)  # the index after the last level stands for an unlisted level
            total = total + np.array(level_points)[values]
        elif isinstance(coefficient, float):  # always true for a numeric column
            values = within_agreed_range(column, values)
            points = np.zeros(len(rows))
            if name in score.points:
                points = _evaluate_steps(score.points[name], values, below=0.0)
            total = total + coefficient * values + points
    # An invalid input makes the total NaN. Keep it NaN, because a table of risks would give it the last step.
    return np.where(np.isnan(total), np.nan, _apply_link(score, total))


def _apply_link(score: Score, total: Floats) -> Floats:
    if score.risks is not None:
        _, first_risk = score.risks[0]
        return _evaluate_steps(score.risks, total, below=first_risk)
    if score.link == "identity":
        return total
    exponential = _row_independent_exp(total)
    if score.baseline_survival is not None:
        # A Cox model's risk is 1 − S₀^exp(total), where S₀ is the baseline survival.
        return 1 - exp_nonpositive(float(np.log(score.baseline_survival)) * exponential)
    if score.link == "logit":
        return exponential / (1 + exponential)
    return exponential


def _row_independent_exp(values: Floats) -> Floats:
    """Return e^x. Unlike `np.exp`, this rounds a value the same way at every position in the array."""
    at_most_one = exp_nonpositive(-np.abs(values))  # for a positive x, e^x is 1 / e^(−x)
    exponential: Floats = np.where(values > 0, 1 / at_most_one, at_most_one)
    return exponential


def _evaluate_steps(steps: Steps, values: Floats, below: float) -> Floats:
    """Return the height of the last step that each value reaches, or `below` for a value under the first step."""
    bounds, heights = zip(*steps, strict=True)
    steps_reached = np.searchsorted(bounds, values, "right")
    return np.array([below, *heights])[steps_reached]


def _select_readings(table: Table, fitted: Table) -> dict[str, Numeric | Category | Date]:
    """Return the columns without their labels, confirmations, and the missing codes that `fitted` lacks."""
    columns = dict(table.without_labels().columns)
    for name, column in columns.items():
        if isinstance(column, Numeric):
            columns[name] = column.model_copy(update={"same_unit": False})
        if not isinstance(column, Category):
            columns[name] = columns[name].model_copy(update={"real_values": ()})
        if name in fitted.columns:  # the new rows may have further codes
            codes = tuple(code for code in fitted.columns[name].missing_codes if code in column.missing_codes)
            columns[name] = columns[name].model_copy(update={"missing_codes": codes})
    return columns
