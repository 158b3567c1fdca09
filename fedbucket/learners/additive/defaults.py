"""The additive learner's defaults. They depend on public quantities only: schema, declared rows, clients and budget.

The constants were chosen on the public tables of the quality benchmark, on subsamples of them and on generated data.
"""

import math
from dataclasses import dataclass, replace

from fedbucket.learners.sums.learner import Study
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.settings.tables.pairs import MANY_ROWS

MAX_FEATURES = 2048  # a curvature matrix of this size is an update of 17 MB

_WAVES = (2, 12)  # the fewest and the most cosines of a numeric column
_COMFORTABLE_FEATURES = 800  # wide tables get fewer cosines to stay near it
_PAIRS, _DOUBTFUL_PAIRS = 0.7, 0.5  # of the budget for fitting; the latter for two classes on few rows
_MAGNITUDES = (0.02, 0.12)  # the least and the most of the budget for counting amounts under the log link
_MAGNITUDES_PER_NOISE = 100  # that share, per noise and row
_LEVEL = 0.2  # of the budget for fitting, under the log link
_DESCRIPTION = (0.06, 0.5)  # the least and the most of the budget for the rounds before fitting


@dataclass(frozen=True)
class Budget:
    """The shares of μ² on training rows. They add up to 1."""

    ranges: float
    marginals: float
    fit: float
    pairs: float = 0.0
    magnitudes: float = 0.0
    level: float = 0.0


def divide_budget(study: Study) -> Budget:
    """Return the shares. Interactions and the log link take theirs from the fit of the curves."""
    budget = _divide_without_pairs(study)
    if study.table.has_log_link:
        least, most = _MAGNITUDES
        magnitudes = min(max(_MAGNITUDES_PER_NOISE * study.noise_sd / study.rows, least), most)
        fitting = budget.fit - magnitudes
        budget = replace(budget, magnitudes=magnitudes, level=_LEVEL * fitting, fit=(1 - _LEVEL) * fitting)
    if not study.pair_rounds:
        return budget
    if study.table.classes and study.rows < MANY_ROWS:
        share = _DOUBTFUL_PAIRS
    else:
        share = _PAIRS
    return replace(budget, fit=(1 - share) * budget.fit, pairs=share * budget.fit)


def _divide_without_pairs(study: Study) -> Budget:
    """Return the shares. Few rows under loud noise need a large one to find the ranges at all."""
    columns = study.table.columns.values()
    numeric = sum(not isinstance(column, Category) for column in columns)
    least, most = _DESCRIPTION
    if not numeric:
        return Budget(0.0, least, 1 - least)
    described = min(max(13 * math.sqrt(numeric) * study.noise_sd / study.rows, least), most)
    marginals = described * (0.5 - 0.3 * numeric / len(columns))
    return Budget(described - marginals, marginals, 1 - described)


def count_features(table: Table, waves: int = _WAVES[0]) -> int:
    """Return the number of features, the constant included, with `waves` cosines per numeric column."""
    return 1 + sum(len(each.levels) if isinstance(each, Category) else waves + 1 for each in table.features.values())


def refuse_too_wide(table: Table) -> None:
    """Raise SettingsError for a table with too many columns and levels."""
    features = count_features(table)
    if features > MAX_FEATURES:
        raise SettingsError(
            "table",
            [
                f'columns: model = "additive" takes at most {MAX_FEATURES:,} features (3 per number, 1 per level), got '
                f"{features:,}: move columns to `ignore`, merge levels, or choose another model"
            ],
        )


def choose_waves(study: Study) -> int:
    """Return how many cosines a numeric column gets: more where rows are many and noise is low."""
    table = study.table
    (fewest, most) = _WAVES
    rows_per_noise = study.rows / (study.noise_sd + 0.3) / len(table.columns)
    supported = min(most, int(1.5 * math.log2(max(rows_per_noise, 1)) - 2))
    fitting = (waves for waves in range(supported, fewest, -1) if count_features(table, waves) <= _COMFORTABLE_FEATURES)
    return next(fitting, fewest)
