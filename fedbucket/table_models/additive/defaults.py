"""The additive learner's defaults. They depend on public quantities only: schema, declared rows, clients and budget.

The constants were chosen on the public tables of the quality benchmark, on subsamples of them and on generated data.

`study.noise_sd` is the noise in a total that spends the whole budget. Divided by the rows, it is the *noise per row*.
"""

import math
from dataclasses import dataclass, replace

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.settings.tables.pairs import MANY_ROWS
from fedbucket.table_models.sums.learner import StudyParameters

MAX_FEATURES = 2048  # a curvature matrix of this size is an update of 17 MB

# A numeric column's curve is fitted as a sum of cosines, called *waves*. These are the limits on their number.
_MIN_WAVES = 2
_MAX_WAVES = 12
_NOISE_OFFSET = 0.3  # keeps the ratio of rows to noise finite in a study without noise
_COMFORTABLE_FEATURES = 800  # wide tables get fewer cosines, to stay near this number of features

# Shares of the whole budget. They grow with the noise per row, within limits.
_PREPARATION_LIMITS = (0.06, 0.5)  # for the range rounds and the marginal counts
_PREPARATION_PER_NOISE = 13
_MAGNITUDES_LIMITS = (0.02, 0.12)  # for the histogram of the target's orders of magnitude, under the log link
_MAGNITUDES_PER_NOISE = 100

# Shares of the budget for fitting.
_PAIRS_SHARE = 0.7  # for pairwise interactions
_REDUCED_PAIRS_SHARE = 0.5  # for two classes on few rows
_LEVEL_SHARE = 0.2  # for the rounds that correct the mean prediction under the log link
_CLASS_LEVEL_SHARE = 0.1  # for those that correct a private classifier's mean risks


@dataclass(frozen=True)
class BudgetShares:
    """The share of the training rows' privacy budget (μ² in Gaussian DP) for each kind of round. They add up to 1.

    Attributes:
        ranges: for finding the range of each numeric column.
        marginals: for each column's histogram.
        fit: for fitting each column's curve.
        pairs: for choosing and fitting pairwise interactions.
        magnitudes: under the log link, for finding the target's order of magnitude.
        level: for correcting the mean prediction, under the log link or of a private classifier.
    """

    ranges: float
    marginals: float
    fit: float
    pairs: float = 0.0
    magnitudes: float = 0.0
    level: float = 0.0


def divide_budget(study: StudyParameters) -> BudgetShares:
    """Divide the budget among the rounds. Interactions and level rounds reduce the share of the curves."""
    budget = _divide_without_pairs(study)
    if study.table.has_log_link:
        least, most = _MAGNITUDES_LIMITS
        magnitudes = min(max(_MAGNITUDES_PER_NOISE * study.noise_sd / study.rows, least), most)
        fitting = budget.fit - magnitudes
        budget = replace(budget, magnitudes=magnitudes, level=_LEVEL_SHARE * fitting, fit=(1 - _LEVEL_SHARE) * fitting)
    if study.is_private and study.table.has_class_levels:
        budget = replace(budget, level=_CLASS_LEVEL_SHARE * budget.fit, fit=(1 - _CLASS_LEVEL_SHARE) * budget.fit)
    if not study.pair_rounds:
        return budget
    if study.table.classes and study.rows < MANY_ROWS:  # a classifier with interactions has exactly two classes
        share = _REDUCED_PAIRS_SHARE
    else:
        share = _PAIRS_SHARE
    return replace(budget, fit=(1 - share) * budget.fit, pairs=share * budget.fit)


def _divide_without_pairs(study: StudyParameters) -> BudgetShares:
    """Divide the budget of a model without interactions or the log link.

    With much noise per row, finding the ranges needs a large share.
    """
    columns = study.table.columns.values()
    numeric_columns = sum(not isinstance(column, Category) for column in columns)
    least, most = _PREPARATION_LIMITS
    if not numeric_columns:
        return BudgetShares(ranges=0.0, marginals=least, fit=1 - least)

    # A row may add a vector of L2 norm at most 1, so it counts about 1/√columns in each numeric column's histogram.
    # Relative to the counts, the noise therefore grows with √columns.
    needed_share = _PREPARATION_PER_NOISE * math.sqrt(numeric_columns) * study.noise_sd / study.rows
    preparation = min(max(needed_share, least), most)
    # The marginal counts get half of that share, falling to a fifth if all columns need a range.
    marginals = preparation * (0.5 - 0.3 * numeric_columns / len(columns))
    return BudgetShares(ranges=preparation - marginals, marginals=marginals, fit=1 - preparation)


def count_features(table: Table, cosine_count: int = _MIN_WAVES) -> int:
    """Return the number of features, the constant included, with `cosine_count` cosines per numeric column."""
    features = 1
    for column in table.features.values():
        if isinstance(column, Category):
            features += len(column.levels)
        else:
            features += cosine_count + 1  # the extra feature indicates a missing value
    return features


def check_feature_count(table: Table) -> None:
    """Raise SettingsError for a table with too many columns and levels."""
    features = count_features(table)
    if features > MAX_FEATURES:
        raise SettingsError(
            "table",
            [
                f'columns: model = "additive" takes at most {MAX_FEATURES:,} features (3 per numeric column, 1 per '
                f"level), got {features:,}: move columns to `ignore`, merge levels, or choose another model"
            ],
        )


def choose_waves(study: StudyParameters) -> int:
    """Return how many cosines a numeric column gets: more where rows are many and noise is low."""
    table = study.table
    rows_per_noise = study.rows / (study.noise_sd + _NOISE_OFFSET) / len(table.columns)
    # An empirical rule: four times as many rows support three more cosines.
    supported_waves = int(1.5 * math.log2(max(rows_per_noise, 1)) - 2)
    for waves in range(min(_MAX_WAVES, supported_waves), _MIN_WAVES, -1):
        if count_features(table, waves) <= _COMFORTABLE_FEATURES:
            return waves
    return _MIN_WAVES
