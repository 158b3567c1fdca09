"""Federated table models as estimators of scikit-learn."""

from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from typing import Any, Literal, Self

import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, ClassifierMixin, RegressorMixin
from sklearn.metrics import accuracy_score, r2_score
from sklearn.utils import assert_all_finite, check_array, check_consistent_length, column_or_1d
from sklearn.utils.multiclass import check_classification_targets
from sklearn.utils.validation import check_is_fitted, validate_data

from fedbucket.api.arguments import require_supported_argument, reword_flags
from fedbucket.api.creation import AllColumns, new
from fedbucket.api.result import Result
from fedbucket.api.scikit_learn.class_labels import name_classes, name_event, parse_labels
from fedbucket.api.scikit_learn.estimator_state import dump_attributes, restore_attributes
from fedbucket.api.study import warn_caller, warn_of
from fedbucket.learners.prediction.frames import frame_blocks, read_site_column
from fedbucket.learners.prediction.site_column import find_client
from fedbucket.learners.prediction.table_model import TableModel, list_site_warnings
from fedbucket.protocol.errors import OpenQuestions, SettingsError, TaskError, UnusableInput
from fedbucket.protocol.notices import Notice
from fedbucket.reports.runs.table_models import find_table_model
from fedbucket.table_models.proposals.choice import request_named
from fedbucket.tables.formats.normalising import level_key
from fedbucket.tables.formats.sources import tidy_names
from fedbucket.wording import count, join_first_few

_HOW_TO_PASS_SITES = "sites=. In cross-validation, enable metadata routing and score with fedbucket.SiteScorer"
_RESERVED_ARGUMENTS = {"epsilon", "privacy", "model", "task", "target", "site", "sites"}


class _FederatedEstimator(BaseEstimator):  # type: ignore[misc]
    """The base of both estimators. Each fit runs one local study."""

    result_: Result | None
    # These make scikit-learn's metadata routing pass `sites` and `persons` by default.
    __metadata_request__fit = {"sites": True, "persons": True}  # noqa: RUF012
    __metadata_request__score = {"sites": True}  # noqa: RUF012
    __metadata_request__predict = {"sites": True}  # noqa: RUF012

    def __init__(
        self,
        *,
        epsilon: float | None = None,
        privacy: bool = True,
        model: str | None = None,
        n_sites: int | None = None,
        options: Mapping[str, Any] | None = None,
        allow_out_of_range: bool = False,
    ) -> None:
        self.epsilon = epsilon
        self.privacy = privacy
        self.model = model
        self.n_sites = n_sites
        self.options = options
        self.allow_out_of_range = allow_out_of_range

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        tags.input_tags.string = True
        tags.non_deterministic = self.privacy
        return tags

    def __getstate__(self) -> dict[str, Any]:
        return dump_attributes(super().__getstate__())

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(restore_attributes(state))

    @property
    def feature_importances_(self) -> NDArray[np.float64]:
        """Each input's importance in an additive model or in trees, scaled to sum to 1. An unused column gets 0."""
        check_is_fitted(self)
        importances = self.model_.importances
        if hasattr(self, "n_features_in_"):
            names = tidy_names(self._list_input_names())
        else:  # an estimator from `from_model` has never seen an X
            names = self.model_.table.inputs
        values = np.array([importances.get(name, 0.0) for name in names])
        return np.asarray(values / (values.sum() or 1.0), np.float64)

    def personalize(self, X: Any, y: Any, site: Any = None, persons: Any = None) -> Self:
        """Return a copy that is adapted to one site's rows, as by `TableModel.personalize`. It is not private.

        Example:
            model.personalize(X[at_lyon], y[at_lyon], site="Lyon").predict(new_rows)
        """
        check_is_fitted(self)
        table = self.model_.table
        frame = self._read_inputs(X, reset=False)
        check_consistent_length(frame, y, persons)
        frame[table.target] = self._encode_target(_check_target(y))

        added_person_column = None  # needed only if the study itself names no person column
        if persons is not None and table.person is not None:
            frame[table.person] = np.asarray(persons)
        elif persons is not None:
            added_person_column = _add_column(frame, "person", persons)
        elif table.person is not None and table.person not in frame:
            raise UnusableInput("persons: expected each row's person, as in fit")

        client = None if site is None else self._find_client(str(site))
        personalized = copy(self)
        try:
            personalized.model_ = self.model_.personalize(frame, client, person=added_person_column)
        except TaskError as error:
            raise UnusableInput(str(error)) from error
        personalized.result_ = None  # the result describes the federated model, not this one
        return personalized

    def _encode_target(self, y: NDArray[Any]) -> NDArray[Any]:
        return y.astype(np.float64)

    def _fit(self, X: Any, y: Any, sites: Any, persons: Any, task: Literal["classification", "regression"]) -> None:
        """Run a local study on one frame of the inputs, the target, the sites and the persons, and keep its model."""
        has_neither = sites is None and self.n_sites is None
        has_both = sites is not None and self.n_sites is not None
        if has_neither or has_both:
            raise UnusableInput("expected either fit(X, y, sites=…) with each row's site, or n_sites for random sites")
        frame = self._read_inputs(X, reset=True)
        check_consistent_length(frame, y, sites, persons)
        inputs = tidy_names(frame.columns)

        arguments = dict(self.options or {})
        reserved_names = sorted(arguments.keys() & _RESERVED_ARGUMENTS)
        if reserved_names:
            name = reserved_names[0]
            raise UnusableInput(f"options: leave out {name!r}, because the estimator or fit() sets it")
        if _takes_default_model_options(self.model) and "inputs" not in arguments:
            # Name the inputs explicitly, because only a named category may have very many levels.
            usable_inputs = _list_usable_inputs(frame, sites)
            arguments["inputs"] = AllColumns(usable_inputs) or None  # with None, `new` chooses the inputs
        for role, values in {"target": y, "site": sites, "person": persons}.items():
            if values is not None:
                arguments[role] = _add_column(frame, role, values)
        arguments |= {"epsilon": self.epsilon, "privacy": self.privacy, "model": self.model, "sites": self.n_sites}

        if self.model == "glm" and task == "classification":
            arguments["target"] += name_event(y)

        try:
            study = new(frame, task=task, **arguments)
            run = study.run(baselines=False, quiet=True)
            self.model_: Any = find_table_model(run.place)  # `run.model()` gives a network as a PyTorch module
            self.result_ = run.result
            self.sites_ = study.sites
            self.model_.require_fitted("the model")
        except OpenQuestions as stop:
            raise UnusableInput(f"{stop}\n\nGive each answer as an entry of the dict `options`.") from stop
        except (SettingsError, TaskError) as error:
            problem = str(error).replace("bounds=", 'options={"bounds": (low, high)}')
            raise UnusableInput(f"{problem} (X has n_samples={len(frame)}, n_features={len(inputs)})") from error

        unused = {name: reason for name, reason in study.unused.items() if name in inputs}
        notices = [Notice("doubtful-column", f"{name!r} is left out: it {reason}.") for name, reason in unused.items()]
        warn_of(notice for notice in notices if notice not in study.notices)

    def _read_inputs(self, X: Any, reset: bool) -> pd.DataFrame:
        """Return `X` as a new frame with the model's column names. With `reset`, record X's columns, as in `fit`."""
        if isinstance(X, pd.DataFrame):
            frame = X.reset_index(drop=True)
        elif hasattr(X, "__arrow_c_stream__") and hasattr(X, "schema"):  # such as an Arrow table or a Polars frame
            frame = pa.table(X).to_pandas()
        else:
            frame = pd.DataFrame(check_array(X, dtype=None, ensure_all_finite="allow-nan")).infer_objects()
        if not reset and not hasattr(self, "n_features_in_"):  # an estimator from `from_model` finds columns by name
            return frame
        validate_data(self, frame, reset=reset, skip_check_array=True)
        return frame.set_axis(self._list_input_names(), axis="columns")

    def _list_input_names(self) -> list[str]:
        if hasattr(self, "feature_names_in_"):
            return list(self.feature_names_in_)
        return [f"x{index}" for index in range(self.n_features_in_)]

    def _compute_outputs(self, X: Any, sites: Any) -> NDArray[np.float64]:
        """Return the probabilities of the model's classes, or its values as one column."""
        check_is_fitted(self)
        frame = self._read_inputs(X, reset=False)
        if sites is None:
            sites = self._read_sites(frame)
        # The check refuses a column whose values are mostly out of range, as that suggests a wrong unit of measurement.
        # One check covers all sites' rows, so that a single unusual site does not trigger it.
        check = self.model_.start_input_check()
        output_count = len(self.model_.classes) or 1  # a regressor has no classes, and one output
        outputs = np.empty((len(frame), output_count))
        for model, is_at_site in self._choose_models(sites, len(frame)):
            cells = frame_blocks(model.table, frame[is_at_site], model.reading_version)
            blocks = [model.score_block(block, check) for block in cells]
            if blocks:
                outputs[is_at_site] = np.concatenate(blocks)

        notices = (self.result_ or self.model_).notices
        has_noisy_ranges = any(notice.code == "excess-noise" for notice in notices)
        # Excess noise can make the learned ranges wrong, so they are then no reason to refuse the input.
        if not self.allow_out_of_range and not has_noisy_ranges:
            check.require_matching_values("X", "set_params(allow_out_of_range=True)")
        notes = check.list_notes()
        if sites is None:
            notes = notes + list_site_warnings(self.model_, _HOW_TO_PASS_SITES)
        if notes:
            warn_caller(UserWarning("\n".join(notes)))
        return outputs

    def _read_sites(self, frame: pd.DataFrame) -> list[str] | None:
        """Return the cells of the column that names each row's site, if there is one."""
        if not self.model_.sites:
            return None

        def identify(name: str) -> str | None:
            client = self._find_client(name)
            return client if client in self.model_.sites else None

        site_column = read_site_column(self.model_.table, frame, identify)
        if site_column is None:
            return None
        _, cells = site_column
        return cells

    def _choose_models(self, sites: Any, row_count: int) -> Iterator[tuple[TableModel, NDArray[np.bool_]]]:
        """Yield each site's model with a mask of that site's rows, and warn of sites that the model does not know."""
        if sites is None:
            yield self.model_, np.ones(row_count, bool)
            return
        labels = np.asarray(sites, object).astype(str)
        is_single_name = labels.ndim == 0  # it applies to all rows
        if not is_single_name and labels.size != row_count:
            raise UnusableInput(
                f"sites: expected one name, or one for each of {count(row_count, 'row')}, got {labels.size}"
            )
        names = np.broadcast_to(labels.ravel(), row_count)

        unknown_sites = []
        for name in np.unique(names).tolist():
            client = self._find_client(name)
            if self.model_.sites and client not in self.model_.sites:
                unknown_sites.append(repr(name))
            model = self.model_.at_site(client)
            if not model.sites:
                # A personalised model lists no sites, so the check above misses it. Instead, `at_site` gives it a
                # notice if it was personalised for another site.
                warn_of(notice for notice in model.notices if notice.code == "mean-intercept")
            yield model, names == name
        if unknown_sites:
            site_list = join_first_few(unknown_sites, 10)
            sentence = f"The model has no effect for the site {site_list}, and predicts for the average one."
            warn_of([Notice("mean-intercept", sentence, remedy="Check the spelling, or validate it there first.")])

    def _find_client(self, site: str) -> str:
        """Return the id under which the model knows a site. An unknown site's name is returned unchanged."""
        key = level_key(site)
        ids: dict[str, str] = {level_key(name): client for name, client in self.sites_.items()}  # name → id
        if key in ids:
            return ids[key]
        # `site` may already be an id. Also, `from_model` records no names, so try the ids that this name would get.
        return find_client(site, self.model_.sites) or site

    @classmethod
    def _wrap(cls, model: TableModel) -> Self:
        """Return a fitted estimator around an existing model, and issue that model's warnings."""
        model.require_fitted("the model")
        estimator = cls()
        estimator.model_ = model
        estimator.result_ = None
        estimator.sites_ = {}
        # "mean-intercept" says that predictions are for the average site. `predict` warns of that when it applies.
        notices = [notice for notice in model.notices if notice.code != "mean-intercept"]
        warn_of(notice.reworded(reword_flags) for notice in notices)
        return estimator


class FederatedClassifier(ClassifierMixin, _FederatedEstimator):  # type: ignore[misc]
    """A classifier that is fitted by a federated study on this machine.

    ε covers one fit. It covers neither preprocessing that is fitted on the pooled rows, nor repeated fits, as in
    cross-validation or a hyperparameter search.

    Every column of X is an input. The default model holds out a fifth of the rows for its evaluation. Without privacy,
    it passes scikit-learn's estimator checks. With privacy, those fail that compare two fits, because the noise cannot
    be seeded, or that expect good predictions from a few hundred rows.

    Args:
        epsilon: ε for one row or person, at δ = 1e-5; None takes the default of `fedbucket.new`.
        privacy: False turns differential privacy off.
        model: the kind of model, such as "additive" (the default), "trees" or "glm".
        n_sites: split the rows into this many sites at random, instead of taking `sites` in `fit`.
        options: further arguments of `fedbucket.new`.
        allow_out_of_range: predict even if most values of a column lie outside the learned range.

    Attributes:
        classes_: the labels, of the type that was given.
        model_, result_: the study's `TableModel` and `Result`.

    Example:
        FederatedClassifier(epsilon=4).fit(X, y, sites=frame.hospital).predict_proba(X)
    """

    __module__ = "fedbucket"  # the name in a pickle

    _class_places: list[int]  # the index in `classes_` of each of the model's classes, which may omit rare ones
    __metadata_request__predict_proba = {"sites": True}  # noqa: RUF012

    def fit(self, X: Any, y: Any, sites: Any = None, persons: Any = None, **unsupported: Any) -> Self:
        """Run the study. `sites` and `persons` give each row's site and person; with `persons`, ε protects a person."""
        _require_no_extra_arguments(unsupported)
        y = _check_target(y)
        check_classification_targets(y)
        classes, codes = np.unique(y, return_inverse=True)
        if len(classes) < 2:
            raise UnusableInput(f"y: expected two classes or more, got {len(classes)} class")
        levels = name_classes(classes)
        level_by_row = np.array(levels, object)[codes]
        self._fit(X, level_by_row, sites, persons, "classification")
        self._set_classes(classes, levels)
        return self

    def predict_proba(self, X: Any, sites: Any = None) -> NDArray[np.float64]:
        """Return the probabilities of `classes_`, at each row's site or, without `sites`, at an average site."""
        outputs = self._compute_outputs(X, sites)
        probabilities = np.zeros((len(outputs), len(self.classes_)))
        probabilities[:, self._class_places] = outputs
        return probabilities

    def predict(self, X: Any, sites: Any = None) -> NDArray[Any]:
        """Return the most probable label of each row."""
        probabilities = self.predict_proba(X, sites)
        unscored_rows = np.flatnonzero(np.isnan(probabilities).any(axis=1))
        if len(unscored_rows):
            raise UnusableInput(
                f"X: the model cannot score {count(len(unscored_rows), 'row')}, first at position {unscored_rows[0]}. "
                "Leave such rows out, or call predict_proba, which gives them NaN and warns of the reason"
            )
        labels: NDArray[Any] = self.classes_[probabilities.argmax(axis=1)]
        return labels

    def score(self, X: Any, y: Any, sample_weight: Any = None, sites: Any = None) -> float:
        """Return the accuracy of predicting at each row's site or, without `sites`, at an average site."""
        return float(accuracy_score(y, self.predict(X, sites), sample_weight=sample_weight))

    def _encode_target(self, y: NDArray[Any]) -> NDArray[Any]:
        """Return the labels under the names that the model gives its classes."""
        unknown = set(y.tolist()) - set(self.classes_.tolist())
        if unknown:
            raise UnusableInput(f"y: expected the classes {self.classes_.tolist()}, got {unknown.pop()!r}")
        levels = np.full(len(self.classes_), None)  # stays None for a class that the study left out
        levels[self._class_places] = self.model_.classes
        class_indices = np.searchsorted(self.classes_, y)  # `classes_` is sorted
        return np.asarray(levels[class_indices])

    @classmethod
    def from_model(cls, model: TableModel, classes: Sequence[Any] | None = None) -> Self:
        """Return a fitted estimator for the model of a real study, for scorers and `permutation_importance`.

        Args:
            classes: your label for each of `model.classes`. By default, "1" becomes 1 and "true" becomes True.
        """
        if not model.classes:
            raise UnusableInput("model: it has no classes: use FederatedRegressor.from_model")
        if classes is None:
            classes = parse_labels(model.classes)
        labels = np.asarray(classes)
        has_label_per_class = len(labels) == len(model.classes)
        has_distinct_label_per_class = has_label_per_class and len(np.unique(labels)) == len(labels)
        if not has_distinct_label_per_class:
            raise UnusableInput(f"classes: expected a label for each of {model.classes}, got {labels.tolist()}")
        estimator = cls._wrap(model)
        order = np.argsort(labels)
        estimator._set_classes(labels[order], [model.classes[index] for index in order])
        return estimator

    def _set_classes(self, classes: NDArray[Any], levels: Sequence[str]) -> None:
        """Set `classes_` and `_class_places`, and warn of classes that the study left out.

        Args:
            levels: each label's name in the study's table.
        """
        keys = [level_key(level) for level in levels]
        self.classes_ = classes
        self._class_places = [keys.index(level_key(level)) for level in self.model_.classes]
        rare_classes = np.delete(classes, self._class_places).tolist()
        if rare_classes:
            sentence = f"The classes {rare_classes} are left out, and get the probability 0: too few persons have them."
            warn_of([Notice("rows-left-out", sentence)])


class FederatedRegressor(RegressorMixin, _FederatedEstimator):  # type: ignore[misc]
    """A regressor that is fitted by a federated study on this machine, with the arguments of `FederatedClassifier`.

    ε covers one fit. Pooled preprocessing and repeated fits are outside ε.

    Example:
        FederatedRegressor(epsilon=4).fit(X, y, sites=frame.hospital).predict(X)
    """

    __module__ = "fedbucket"  # the name in a pickle

    def fit(self, X: Any, y: Any, sites: Any = None, persons: Any = None, **unsupported: Any) -> Self:
        """Run the study. `sites` and `persons` give each row's site and person; with `persons`, ε protects a person."""
        _require_no_extra_arguments(unsupported)
        self._fit(X, _check_target(y).astype(np.float64), sites, persons, "regression")
        return self

    def predict(self, X: Any, sites: Any = None) -> NDArray[np.float64]:
        """Return each row's predicted value, at its site or, without `sites`, at an average site."""
        return self._compute_outputs(X, sites)[:, 0]

    def score(self, X: Any, y: Any, sample_weight: Any = None, sites: Any = None) -> float:
        """Return the r² of predicting at each row's site or, without `sites`, at an average site."""
        return float(r2_score(y, self.predict(X, sites), sample_weight=sample_weight))

    @classmethod
    def from_model(cls, model: TableModel) -> Self:
        """Return a fitted estimator for the model of a real study, for scorers and `permutation_importance`."""
        if model.classes:
            raise UnusableInput("model: it has classes: use FederatedClassifier.from_model")
        return cls._wrap(model)


def _require_no_extra_arguments(arguments: Mapping[str, Any]) -> None:
    """Raise TypeError for the first of fit()'s unknown arguments, and suggest an alternative if there is one."""
    if not arguments:
        return
    name = next(iter(arguments))
    try:
        require_supported_argument("fit", name)
    except TypeError as error:  # its advice names the arguments of `fedbucket.new`
        problem = str(error).replace("exposure=", 'options={"exposure": COLUMN}').replace("person=", "persons=")
        raise TypeError(problem) from None
    raise TypeError(f"fit() got an unexpected keyword argument {name!r}")


def _takes_default_model_options(model: str | None) -> bool:
    """Return whether `model` shares the default model's options, as "trees" does and "glm" does not."""
    default_request_class = request_named(model=None)
    return request_named(model) is default_request_class


def _list_usable_inputs(frame: pd.DataFrame, sites: Any) -> list[str]:
    """Return the tidied name of every column, except those that only repeat `sites`."""
    names = tidy_names(frame.columns)
    column_by_name = dict(zip(names, frame.columns, strict=True))
    return [name for name in names if not _identifies_site(frame[column_by_name[name]], sites)]


def _identifies_site(column: pd.Series, sites: Any) -> bool:
    """Return whether a column's values correspond one to one to the sites."""
    if sites is None:
        return False
    pairs = pd.DataFrame({"value": column, "site": np.ravel(sites)}).astype(str).drop_duplicates()
    return bool(pairs["value"].is_unique and pairs["site"].is_unique)


def _check_target(y: Any) -> NDArray[Any]:
    values: NDArray[Any] = column_or_1d(y, warn=True)
    if pd.isna(values).any():
        raise UnusableInput("Input y contains NaN or missing values: leave these rows out")
    assert_all_finite(values, input_name="y")
    # scikit-learn converts pandas' nullable integers and Booleans to floats, so take such labels from `y` itself.
    is_integer_or_boolean = isinstance(y, pd.Series) and y.dtype.kind in "biu"
    return np.asarray(y) if is_integer_or_boolean else values


def _add_column(frame: pd.DataFrame, role: str, values: Any) -> str:
    """Add `values` as a column, ignoring their index. Return its name: `role`, prefixed if an input has that name."""
    name = role
    existing_names = {level_key(column) for column in frame.columns}
    while name in existing_names:
        name = f"row {name}"
    frame[name] = np.asarray(values).reshape(len(frame))
    return name
