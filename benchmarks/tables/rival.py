"""What a careful analyst fits without fedbucket: a regularised linear model or boosting, chosen by cross-validation."""

import warnings
from typing import Any

import numpy as np
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.exceptions import ConvergenceWarning
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge, TweedieRegressor
from sklearn.metrics import mean_tweedie_deviance
from sklearn.model_selection import KFold
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, QuantileTransformer, StandardScaler

from fedbucket.protocol.settings import Category, Table
from fedbucket.tables.rows.columns import Columns, join_columns
from fedbucket.tables.rows.encoding import Floats

_PENALTIES = (1.0, 10.0, 100.0, 1000.0)  # of the linear model, beside the summed loss
_BOOSTING = None  # stands in the place of a penalty
_FOLDS = 3


def predict_rival(table: Table, sites: list[Columns], tests: list[Columns]) -> list[Floats]:
    """Return the outputs for each site's test rows of the best candidate on these sites. The site is an input."""
    inputs = np.vstack([_encode(table, rows, site) for site, rows in enumerate(sites)])
    targets = join_columns(sites).values[table.target]
    tested = np.vstack([_encode(table, rows, site) for site, rows in enumerate(tests)])

    def cross_validate(penalty: float | None) -> float:
        loss = 0.0
        for fitted, held in KFold(_FOLDS, shuffle=True, random_state=0).split(inputs):
            outputs = _fit_and_predict(table, penalty, inputs[fitted], targets[fitted], inputs[held])
            loss += _measure_loss(table, outputs, targets[held])
        return loss

    best = min((*_PENALTIES, _BOOSTING), key=cross_validate)
    outputs = _fit_and_predict(table, best, inputs, targets, tested)
    return np.split(outputs, np.cumsum([len(rows) for rows in tests])[:-1])


def _encode(table: Table, rows: Columns, site: int) -> Floats:
    return np.column_stack([*(rows.values[name] for name in table.features), np.full(len(rows), site)])


def _fit_and_predict(table: Table, penalty: float | None, inputs: Floats, targets: Any, tested: Floats) -> Floats:
    is_category = np.array([*(isinstance(column, Category) for column in table.features.values()), True])
    inputs = np.where(np.isnan(inputs).all(axis=0), 0.0, inputs)
    if table.classes:
        counts = np.bincount(targets, minlength=len(table.classes))
        if np.count_nonzero(counts) < 2 or (penalty is None and 1 in counts):  # early stopping needs two of each
            return np.tile((counts + 0.5) / (counts + 0.5).sum(), (len(tested), 1))
    if penalty is None:
        model = _make_boosting(table, is_category)
    else:
        model = _make_linear(table, is_category, penalty, len(inputs))
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        if table.classes:
            model.fit(inputs, targets)
            return np.asarray(model.predict_proba(tested) @ np.eye(len(table.classes))[model.classes_])
        unit = targets.mean() if table.has_log_link else 1.0
        return np.asarray(unit * model.fit(inputs, targets / unit).predict(tested)[:, None])


def _make_boosting(table: Table, is_category: np.ndarray) -> Any:
    settings = {"categorical_features": is_category, "early_stopping": True, "max_iter": 300, "random_state": 0}
    if table.classes:
        return HistGradientBoostingClassifier(**settings)
    return HistGradientBoostingRegressor(loss="poisson" if table.has_log_link else "squared_error", **settings)


def _make_linear(table: Table, is_category: np.ndarray, penalty: float, rows: int) -> Any:
    numbers = [SimpleImputer(add_indicator=True), StandardScaler()]
    if table.classes:
        model = LogisticRegression(C=1 / penalty, max_iter=300)
    elif table.has_log_link:
        model = TweedieRegressor(power=1.5, link="log", alpha=penalty / rows, max_iter=300)
        numbers.insert(1, QuantileTransformer(n_quantiles=min(rows, 50), random_state=0))  # or outliers would explode
    else:
        model = Ridge(alpha=penalty)
    categories = OneHotEncoder(handle_unknown="ignore", sparse_output=False)
    return make_pipeline(
        make_column_transformer((categories, is_category), (make_pipeline(*numbers), ~is_category)), model
    )


def _measure_loss(table: Table, outputs: Floats, targets: Any) -> float:
    if table.classes:
        return float(-np.log(np.maximum(outputs[np.arange(len(targets)), targets], 1e-6)).mean())
    return float(mean_tweedie_deviance(targets, outputs[:, 0], power=1.5 if table.has_log_link else 0))
