"""The settings of a statistics study, derived from a federation's, and what its noised counts say about each column.

All of it is post-processing. The names of levels are not counts, though. `new` proposes a level from its m-th person
on, so its name alone can reveal that person. A learned level is therefore shown and kept only where its count exceeds
m + s·Φ⁻¹(1 − δ/c), where s is the standard deviation of the noise and c the number of columns. A level with m persons
passes with probability at most δ/c (Korolova et al., "Releasing Search Queries and Clicks Privately", WWW 2009).
"""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import date
from functools import cached_property, partial
from itertools import pairwise
from statistics import NormalDist
from typing import Any

import numpy as np

from fedbucket.learners.results.intervals import Estimate, around
from fedbucket.learners.statistics.counter import HistogramLearner
from fedbucket.learners.statistics.exact import ExactStatisticsLearner
from fedbucket.learners.statistics.methods import choose_learner, split_fixed_bins
from fedbucket.learners.statistics.missing_levels import add_missing_levels
from fedbucket.learners.statistics.summaries import BinnedColumn, Figure, NumberSummary
from fedbucket.learners.sums.learner import State, study_of
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Date, FederationSettings, Guarantee, Numeric, Table, validate
from fedbucket.protocol.settings.tables.cohort import Baseline
from fedbucket.protocol.settings.tables.table import NEWEST_METHOD
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.schema.proposal import FEWEST_PERSONS

_LONGEST = 40  # characters of a federation's name that are left of it in the name of its statistics
_SURE = 4.0  # in sd of a run's noise: what its bins must hold together
_EDGE = 2.0  # in sd: what a bin must hold to widen a range


@dataclass(frozen=True)
class Histogram:
    """The noised counts of one column.

    Attributes:
        counts: by bin, in words.
        quantiles: by share of the rows, a number or a date. None if it is withheld, and empty if all are.
        count_intervals, quantile_intervals: the 95 % interval of each, including noise and binning.
        withheld: by share of the rows, why there is no quantile.
    """

    counts: Mapping[str, float]
    quantiles: Mapping[str, str | None]
    count_intervals: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    quantile_intervals: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    withheld: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Counting:
    """A statistics study.

    Attributes:
        settings: its own.
        table: that of the federation that it describes.
        error: the sd of the noise in each count if all clients answer, from the settings: theory, not a measurement.
    """

    settings: FederationSettings
    table: Table
    guarantee: Guarantee | None
    error: float

    @property
    def threshold(self) -> float:
        """The noised count above which the name of a learned level may be shown."""
        if self.guarantee is None:
            return -math.inf
        return FEWEST_PERSONS + self.error * NormalDist().inv_cdf(1 - self.guarantee.delta / len(self.table.columns))

    @cached_property
    def learner(self) -> HistogramLearner:
        """The learner of its rounds."""
        return choose_learner(study_of(self.settings))

    @property
    def is_exact(self) -> bool:
        """Whether every figure equals that of the pooled rows."""
        return isinstance(self.learner, ExactStatisticsLearner)

    def threshold_of(self, name: str) -> float | None:
        """Return the `threshold` if it applies to this column's levels."""
        if name in self.table.learned:
            return self.threshold
        return None


def counting(
    settings: FederationSettings,
    epsilon: float,
    baseline: Baseline | None = None,
    method: int = NEWEST_METHOD,
    *,
    per_site: bool = False,
    only_counts: bool = False,
    separates_missing: bool = True,
) -> Counting:
    """Return the statistics study for the federation of `settings`, at this ε and the federation's δ.

    It has the federation's clients, quorum and secure aggregation, and none of its settings for training. The
    statistics of a federation without privacy are exact, whatever `epsilon` is.

    Args:
        baseline: replaces the federation's `table.baseline`.
        per_site: publish each site's own figures too. Such a study has no secure aggregation.
        only_counts: count the eligible rows, and describe no column.
        separates_missing: whether an exact table counts missing values apart from unlisted levels.

    Raises:
        SettingsError: there is no [table], or no noise for single rows whose size is known beforehand.
    """
    table = settings.table
    guarantee = settings.guarantee
    if table is None:
        raise SettingsError(settings.name, ["table: is missing: statistics are computed for the columns that it lists"])
    if guarantee is not None and not guarantee.noises_sums:
        said = 'expected unit = "example", and a mechanism that adds noise once per round, not at every step'
        raise SettingsError(settings.name, [f"privacy: {said}"])
    content = json.loads(settings.to_bytes())
    for section in ("train", "strategy", "stop", "metrics"):
        del content[section]
    content["rounds"] = 1
    content["round"] = {name: content["round"][name] for name in ("quorum", "deadline")}
    if guarantee is not None:
        content["privacy"] |= {"epsilon": epsilon, "clip_norm": 1.0, "debias": "exact"}
    content["table"] |= {"model": "counts" if only_counts else "statistics", "method": method}
    dropped = ("validation", "per_site", "pairs", "site_effects")
    content["table"] = {name: own for name, own in content["table"].items() if name not in dropped}
    if per_site:
        content["table"]["per_site"] = True
        content["secure_aggregation"] = None
        content["client"] = [entry | {"key": None} for entry in content["client"]]
    if method == 1:
        del content["table"]["method"]
    if baseline is not None:
        content["table"]["baseline"] = baseline.model_dump()
    for name in table.learned:  # a range that came from data must not shape the bins
        content["table"]["columns"][name].pop("range", None)
    if guarantee is None and separates_missing and not only_counts:
        content["table"] = add_missing_levels(content["table"])
        table = _with_levels(table, content["table"]["columns"])
    _remove_labels(content["table"])
    # Other counts are another federation, and take another name: clients hold each name to its settings.
    own = sha256(json.dumps(content, sort_keys=True).encode())[:8]
    found = validate(FederationSettings, content | {"name": f"{settings.name[:_LONGEST]}-counts-{own}"}, settings.name)
    return Counting(found, table, found.guarantee, count_error(found))


def _with_levels(table: Table, counted: Mapping[str, Any]) -> Table:
    """Return the table, with its labels and its order of columns, but with the levels that are counted."""
    columns = dict(table.columns)
    for name, column in table.columns.items():
        if isinstance(column, Category):
            columns[name] = column.model_copy(update={"levels": tuple(counted[name]["levels"])})
    return table.model_copy(update={"columns": columns})


def _remove_labels(table: dict[str, Any]) -> None:
    """Remove what only names things, so that relabelling a table does not count it, and charge for it, again."""
    table.pop("noun", None)
    for section in (*table["columns"].values(), table.get("glm") or {}, table.get("survival") or {}):
        section.pop("label", None)
        section.pop("main_input", None)


def count_error(settings: FederationSettings) -> float:
    """Return the sd of the noise in each count of a statistics study, if all clients answer."""
    study = study_of(settings)
    if study.table.model == "counts":
        return study.noise_sd
    learner = choose_learner(study)
    return learner.count_scale * learner.study.noise_at(learner.plan[-1].share)


def histograms(of: Counting, counts: State | Floats) -> dict[str, Histogram]:
    """Return what the final model of a statistics study says of each column."""
    counted = _by_column(of, counts)
    found = {}
    if isinstance(counts, np.ndarray):
        shown = {name: edges for name, (edges, _) in counted.items() if len(edges)}
        summaries = {name: BinnedColumn(shown[name], counted[name][1][:-1], of.error).summarise() for name in shown}
    else:
        shown = of.learner.shown_edges(counts)
        summaries = of.learner.summarise(counts, list(range(len(of.learner.groups))))
    for name, (edges, own) in counted.items():
        column = of.table.columns[name]
        if isinstance(column, Category):
            by_label = _level_counts(column, own, of.threshold_of(name), of.error)
            quantiles = Histogram({}, {})
        else:
            by_label = _bin_counts(column, shown[name], *_merge_bins(edges, own, shown[name], of.error))
            quantiles = _write_quantiles(column, summaries[name], 12 if of.is_exact else _digits(edges))
        values = {label: each.value for label, each in by_label.items()}
        intervals = {label: each.within(0).ends for label, each in by_label.items()}
        found[name] = replace(quantiles, counts=values, count_intervals=intervals)
    return found


def _by_column(of: Counting, counts: State | Floats) -> Mapping[str, tuple[Floats, Floats]]:
    """Return each column's bin edges and counts, from a study's final model or from one vector of fixed bins."""
    if not isinstance(counts, np.ndarray):
        return of.learner.histograms(counts)
    return split_fixed_bins(of.table, counts)


def _merge_bins(edges: Floats, counts: Floats, shown: Floats, sd: float) -> tuple[Floats, Floats]:
    """Return the counts of a numeric column between some of its edges, and the noise in each."""
    places = np.concatenate([[0], np.searchsorted(shown, edges, "right"), [len(shown) + 1]])
    return np.bincount(places, counts).astype(np.float64), sd * np.sqrt(np.bincount(places))


def _bin_counts(column: Numeric | Date, edges: Floats, counts: Floats, sds: Floats) -> dict[str, Estimate]:
    low, *_, high = texts = [_written(column, _digits(edges), edge) for edge in edges]
    between = [f"{one} to {following}" for one, following in pairwise(texts)]
    labels = [f"below {low}", *between, f"{high} and above", "missing"]
    return dict(zip(labels, map(around, counts.tolist(), sds.tolist()), strict=True))


def _write_quantiles(column: Numeric | Date, summary: NumberSummary, digits: int) -> Histogram:
    figures: dict[str, Figure] = {f"{share:g}": each for share, each in summary.quantiles.items()}
    given = {share: each for share, each in figures.items() if isinstance(each, Estimate)}
    written = partial(_written, column, digits)
    return Histogram(
        counts={},
        quantiles={share: written(given[share].value) if share in given else None for share in figures if given},
        quantile_intervals={share: (written(each.ends[0]), written(each.ends[1])) for share, each in given.items()},
        withheld={share: each for share, each in figures.items() if isinstance(each, str)},
    )


def _level_counts(column: Category, counts: Floats, threshold: float | None, sd: float) -> dict[str, Estimate]:
    """Return the counts by level. Those that miss the threshold are added to the last one, of all other texts."""
    counted = zip(column.levels, counts.tolist(), strict=False)
    shown = {level: count for level, count in counted if threshold is None or count > threshold}
    rest = "other"
    while rest in shown:  # a level may have this name, too
        rest = f"({rest})"
    others = around(float(counts.sum()) - sum(shown.values()), sd * math.sqrt(len(counts) - len(shown)))
    return {level: around(count, sd) for level, count in shown.items()} | {rest: others}


def agreed(of: Counting, counts: State | Floats) -> Table:
    """Return the table with ranges and levels from the noised counts, where they were learned from data.

    A column that has too few rows for the noise stays as it was, and stays among `learned`. Without noise all do.
    """
    if of.guarantee is None:
        return of.table
    columns = dict(of.table.columns)
    counted = _by_column(of, counts)
    for name in of.table.learned:
        if name in of.table.include and (levels := of.table.include[name].one_of):  # they are agreed, and must stay
            kept = tuple(dict.fromkeys(levels))
            columns[name] = columns[name].model_copy(update={"levels": kept})
        elif change := _change(columns[name], *counted[name], of.error, of.threshold):
            columns[name] = columns[name].model_copy(update=change)
    left = tuple(name for name in of.table.learned if columns[name] is of.table.columns[name])
    return of.table.model_copy(update={"columns": columns, "learned": left})


def _change(
    column: Numeric | Category | Date, edges: Floats, counts: Floats, sd: float, fewest: float
) -> dict[str, Any]:
    """Return what the counts of a column say in the place of what was learned; nothing if noise hides its rows."""
    if isinstance(column, Category):
        levels = tuple(level for level, count in zip(column.levels, counts, strict=False) if count > fewest)
        return {"levels": levels} if levels else {}
    run = _occupied(counts, sd)
    if run is None:
        return {}
    low, high = edges[[run.start, run.stop]].tolist()
    if isinstance(column, Date):
        ends = (date.fromordinal(int(low)), date.fromordinal(int(high)))
    else:
        ends = (low, high)
    if column.missing not in (None, "column"):  # a value that people agreed on
        return {"range": ends}
    return {"range": ends, "missing": "column" if counts[-1] > fewest else None}


def _occupied(counts: Floats, sd: float) -> range | None:
    """Return the edges around the bins that hold rows; None if all bins together hold no more than noise explains.

    The range rounds have placed the bins where the rows are. Only outer bins that clearly hold none are left out.
    """
    inner = counts[1:-2]
    if inner.sum() < _SURE * sd * math.sqrt(len(inner)) and inner.max() < _SURE * sd:
        return None
    negligible = min(_EDGE * sd, inner.sum() / 50)
    first = int(np.argmax(np.cumsum(inner) + counts[0] > negligible))
    last = len(inner) - int(np.argmax(np.cumsum(inner[::-1]) + counts[-2] > negligible))
    if first < last:
        return range(first, last)
    return range(len(inner))


def _digits(edges: Floats) -> int:
    """Return how many significant digits tell all edges apart, at least four."""
    return next((digits for digits in range(4, 17) if len({f"{edge:.{digits}g}" for edge in edges}) == len(edges)), 17)


def _written(column: Numeric | Date, digits: int, value: float) -> str:
    if isinstance(column, Date):
        return date.fromordinal(int(np.clip(value, 1, date.max.toordinal()))).isoformat()
    return f"{float(f'{value:.{digits}g}'):.15g}"
