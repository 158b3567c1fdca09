"""Fit and cross-validate a site's two local-only models: an additive model and boosted trees, both without noise.

They are baselines for the federated model, and parts of a personalised model. This module also fits boosted trees to
the pooled rows of all sites, as a further baseline.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from fedbucket.comparisons.baselines.additive import fit_without_noise
from fedbucket.comparisons.baselines.local_boosting import QUICK, THOROUGH, fit_boosting
from fedbucket.comparisons.cross_validation import Indices, measure_loss, split_folds
from fedbucket.learners.results.comparison import LocalModel
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.additive.defaults import check_feature_count
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.sums.link import measure_tweedie_loss, read_offsets, without_negative_amounts
from fedbucket.table_models.trees.model import BoostedTrees
from fedbucket.tables.rows.columns import Columns, Parsed, join_columns
from fedbucket.tables.rows.encoding import Floats

_FOLDS = 3
_ENOUGH_ROWS = 2000  # once this many rows are validated, a further fold is not worth its time
# Seeds the sampling of rows and columns for each tree. Privacy does not rely on it, so it is fixed for reproducibility.
_SEED = 0
_SITE = "\0site"  # the name of the input that gives the pooled trees each row's site; no real column has this name


@dataclass(frozen=True)
class OwnModels:
    """The local-only models of one site.

    Attributes:
        additive: the additive model; None if the table is too wide for that model.
        rows: the number of training rows.
        fitted: the training rows themselves. They are needed only if the model has a log link.
        validated: the validation rows of all folds.
        scores: each model's raw out-of-fold predictions, such as logits, for `validated`; shape (n, outputs).
    """

    additive: AdditiveModel | None
    boosting: BoostedTrees
    rows: int
    validated: Columns
    scores: dict[LocalModel, Floats]
    fitted: Columns | None = field(default=None, kw_only=True)

    @property
    def better_name(self) -> LocalModel:
        """The name of the model with the lower cross-validated loss. Held-out rows do not affect the choice."""
        return min(self.scores, key=self._measure_loss)

    def _measure_loss(self, name: LocalModel) -> float:
        table = self.boosting.table
        targets = self.validated.values[table.target]
        if not table.has_log_link:
            loss, _ = measure_loss(self.scores[name], targets)
            return loss
        # Under the log link, a score is the log amount per unit of exposure. A row's offset is its log exposure.
        log_predictions = self.scores[name] + read_offsets(table, self.validated)
        losses, _, _ = measure_tweedie_loss(log_predictions, targets[:, None])
        return float(losses.sum())

    @property
    def better(self) -> AdditiveModel | BoostedTrees:
        """The model that `better_name` names."""
        if self.additive and self.better_name == "additive":
            return self.additive
        return self.boosting


@dataclass(frozen=True)
class PooledAtSite:
    """Boosted trees that were fitted to all sites' rows, and predict for the site with the index `site`."""

    table: Table
    trees: BoostedTrees
    site: int

    def outputs(self, rows: Parsed) -> Floats:
        """Return class probabilities or values, as any `Predictor` does."""
        any_column = next(iter(rows.values()))
        # Trees that were fitted without the site as an input ignore the extra column.
        return self.trees.outputs({**rows, _SITE: np.full(len(any_column), self.site)})


def fit_own_models(table: Table, rows: Columns, persons: Indices, is_final: bool = False) -> OwnModels:
    """Fit and cross-validate the additive model and the boosted trees on a site's training rows; raises TooFewRows.

    Args:
        persons: the index of each row's person, shape (n,). A person's rows stay in the same fold.
        is_final: whether the models will be saved for use. The trees are then fitted more thoroughly, which takes about
            three times as long for a small gain.
    """
    rows = without_negative_amounts(table, rows)  # under the log link, negative targets become 0
    folds = _choose_folds(persons)
    validation_folds = [validation for _, validation in folds]
    effort = THOROUGH if is_final else QUICK
    boosting, boosting_scores = fit_boosting(table, rows, validation_folds, _SEED, effort)
    scores: dict[LocalModel, Floats] = {"boosting": boosting_scores}

    additive = None
    schema = table.model_copy(update={"model": "additive"})
    if _is_narrow_enough(schema):
        additive = fit_without_noise(schema, rows)
        fold_scores = []
        for training, validation in folds:
            fold_model = fit_without_noise(schema, rows.take(training))
            fold_scores.append(fold_model.scores(rows.take(validation).values))
        scores["additive"] = np.concatenate(fold_scores)
    validation_rows = rows.take(np.concatenate(validation_folds))
    return OwnModels(additive, boosting, len(rows), validation_rows, scores, fitted=rows)


def fit_pooled_boosting(table: Table, sites: Sequence[tuple[Columns, Indices]], knows_site: bool) -> list[PooledAtSite]:
    """Fit boosted trees to all sites' rows, and return one predictor per site; raises TooFewRows.

    Args:
        sites: each site's rows, and each row's person.
        knows_site: whether the site is an input, as it would be for an analyst with the pooled rows.
    """
    rows = join_columns([site_rows for site_rows, _ in sites])
    rows = without_negative_amounts(table, rows)  # drops no row
    site_sizes = [len(site_rows) for site_rows, _ in sites]
    site_of_row = np.repeat(np.arange(len(sites)), site_sizes)
    persons = np.concatenate([site_persons for _, site_persons in sites])
    # Every site numbers its persons separately, so shift each site's indices into a range of its own.
    indices_per_site = persons.max(initial=0) + 1
    persons = persons + site_of_row * indices_per_site

    schema = table
    if knows_site and len(sites) > 1:
        column = Category.model_construct(kind="category", levels=tuple(map(str, range(len(sites)))))
        schema = table.model_copy(update={"columns": {**table.columns, _SITE: column}})
        rows = Columns({**rows.values, _SITE: site_of_row}, rows.weights)
    validation_folds = [validation for _, validation in _choose_folds(persons)]
    trees, _ = fit_boosting(schema, rows, validation_folds, _SEED)
    return [PooledAtSite(table, trees, site) for site in range(len(sites))]


def _choose_folds(persons: Indices) -> list[tuple[Indices, Indices]]:
    """Return the training and validation indices of as many folds as it takes to validate `_ENOUGH_ROWS` rows."""
    folds = split_folds(persons, _FOLDS)
    num_rows = len(persons)
    needed_folds = math.ceil(_ENOUGH_ROWS * _FOLDS / num_rows)  # each fold validates about num_rows / _FOLDS rows
    return folds[:needed_folds]


def _is_narrow_enough(table: Table) -> bool:
    """Return whether the table is narrow enough for the additive model."""
    try:
        check_feature_count(table)
    except SettingsError:
        return False
    return True
