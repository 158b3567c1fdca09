"""The non-private baseline (the "rival") with which `benchmarks.tables.joining` compares the federated model.

Cross-validation chooses among regularised linear models and gradient boosting, as a careful analyst would.
"""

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

# Each candidate model is identified by its penalty.
_PENALTIES = (1.0, 10.0, 100.0, 1000.0)  # the linear models' L2 penalties, relative to the loss summed over all rows
_BOOSTING = None  # stands for gradient boosting, which has no penalty
_FOLDS = 3
_TWEEDIE_POWER = 1.5  # between Poisson (1) and gamma (2); suits skewed amounts that may be 0


def predict_rival(table: Table, sites: list[Columns], tests: list[Columns]) -> list[Floats]:
    """Fit the best candidate on these sites, with the site as an input, and return its outputs for each test set."""
    inputs = np.vstack([_encode(table, rows, site) for site, rows in enumerate(sites)])
    targets = join_columns(sites).values[table.target]
    test_inputs = np.vstack([_encode(table, rows, site) for site, rows in enumerate(tests)])

    def cross_validate(penalty: float | None) -> float:
        loss = 0.0
        for training, validation in KFold(_FOLDS, shuffle=True, random_state=0).split(inputs):
            outputs = _fit_and_predict(table, penalty, inputs[training], targets[training], inputs[validation])
            loss += _measure_loss(table, outputs, targets[validation])
        return loss

    best = min((*_PENALTIES, _BOOSTING), key=cross_validate)
    outputs = _fit_and_predict(table, best, inputs, targets, test_inputs)
    test_set_ends = np.cumsum([len(rows) for rows in tests])
    return np.split(outputs, test_set_ends[:-1])


def _encode(table: Table, rows: Columns, site: int) -> Floats:
    return np.column_stack([*(rows.values[name] for name in table.features), np.full(len(rows), site)])


def _fit_and_predict(table: Table, penalty: float | None, inputs: Floats, targets: Any, test_inputs: Floats) -> Floats:
    is_category = np.array([isinstance(column, Category) for column in table.features.values()])
    is_category = np.append(is_category, [True])  # the last input is the site
    is_empty_column = np.isnan(inputs).all(axis=0)
    inputs = np.where(is_empty_column, 0.0, inputs)
    if table.classes:
        counts = np.bincount(targets, minlength=len(table.classes))
        # Early stopping makes a stratified split, which needs two rows of each class.
        cannot_stop_early = penalty is _BOOSTING and np.any(counts == 1)
        if np.count_nonzero(counts) < 2 or cannot_stop_early:
            # No model can be fitted, so predict the smoothed class frequencies.
            class_shares = (counts + 0.5) / (counts + 0.5).sum()
            return np.tile(class_shares, (len(test_inputs), 1))

    if penalty is None:  # `_BOOSTING`
        model = _make_boosting(table, is_category)
    else:
        model = _make_linear(table, is_category, penalty, len(inputs))
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        if table.classes:
            model.fit(inputs, targets)
            probabilities = np.zeros((len(test_inputs), len(table.classes)))  # the rows may lack a class
            probabilities[:, model.classes_] = model.predict_proba(test_inputs)
            return probabilities
        # The Tweedie loss depends on the target's unit. Scaling to a mean of 1 keeps the penalties comparable.
        target_scale = targets.mean() if table.has_log_link else 1.0
        model.fit(inputs, targets / target_scale)
        return np.asarray(target_scale * model.predict(test_inputs)[:, None])


def _make_boosting(table: Table, is_category: np.ndarray) -> Any:
    settings = {"categorical_features": is_category, "early_stopping": True, "max_iter": 300, "random_state": 0}
    if table.classes:
        return HistGradientBoostingClassifier(**settings)
    return HistGradientBoostingRegressor(loss="poisson" if table.has_log_link else "squared_error", **settings)


def _make_linear(table: Table, is_category: np.ndarray, penalty: float, rows: int) -> Any:
    numeric_steps = [SimpleImputer(add_indicator=True)]
    if table.classes:
        model = LogisticRegression(alpha=penalty, max_iter=300)
    elif table.has_log_link:
        # This model averages its loss over the rows, whereas `penalty` is relative to the summed loss.
        model = TweedieRegressor(power=_TWEEDIE_POWER, link="log", alpha=penalty / rows, max_iter=300)
        # Bound the inputs, because the log link would turn an outlier into a huge prediction.
        numeric_steps.append(QuantileTransformer(n_quantiles=min(rows, 50), random_state=0))
    else:
        model = Ridge(alpha=penalty)
    numeric_steps.append(StandardScaler())
    categories = OneHotEncoder(handle_unknown="ignore", sparse_output=False)
    encoder = make_column_transformer((categories, is_category), (make_pipeline(*numeric_steps), ~is_category))
    return make_pipeline(encoder, model)


def _measure_loss(table: Table, outputs: Floats, targets: Any) -> float:
    if table.classes:
        likelihoods = outputs[np.arange(len(targets)), targets]
        return float(-np.log(np.maximum(likelihoods, 1e-6)).mean())
    power = _TWEEDIE_POWER if table.has_log_link else 0  # the power 0 gives the mean squared error
    return float(mean_tweedie_deviance(targets, outputs[:, 0], power=power))
