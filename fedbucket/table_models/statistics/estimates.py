"""Derive a statistics study from a federation's settings, and read each column's histogram from its counts.

Reading noised counts costs no further privacy budget, but the names of levels need their own protection. `fedbucket
new` lists a level once m persons have it, so the name alone can reveal that the m-th person is present. Such a
*learned* level is therefore shown and kept only if its noised count exceeds m + s·Φ⁻¹(1 − δ/c). Here s is the standard
deviation of the noise, and c is the number of columns. A level with m persons passes with probability at most δ/c
(Korolova et al., "Releasing Search Queries and Clicks Privately", WWW 2009).

The counts of a numeric or date column are in this order: below the first edge, one between each two neighbouring edges,
from the last edge on, and missing. Those of a category are one per level, followed by the unlisted values.
"""

import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import date
from functools import cached_property, partial
from itertools import pairwise
from statistics import NormalDist
from typing import Any

import numpy as np

from fedbucket.learners.prediction.hidden_ranges import is_hidden
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Date, FederationSettings, Guarantee, Numeric, Table, validate
from fedbucket.protocol.settings.current_methods import fill_methods
from fedbucket.protocol.settings.tables.cohort import Baseline
from fedbucket.table_models.statistics.counter import HistogramLearner
from fedbucket.table_models.statistics.exact import ExactStatisticsLearner
from fedbucket.table_models.statistics.methods import choose_learner
from fedbucket.table_models.statistics.missing_levels import add_missing_levels
from fedbucket.table_models.statistics.short_scales import bound_short_scales
from fedbucket.table_models.statistics.summaries import QUANTILES, NumberSummary
from fedbucket.table_models.sums.learner import State, study_of
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.schema.proposal import MIN_PERSONS

_MAX_NAME_PREFIX = 40  # a statistics study's name starts with at most this many characters of the federation's name
# A range is derived only if a column's total, or one bin's count, reaches this many standard deviations of its noise.
_SIGNIFICANT_SDS = 4.0
# Outer bins are left out of a range while their total is within this many standard deviations of one count's noise.
_EDGE_SDS = 2.0
_MIN_EDGE_DIGITS = 4  # the fewest significant digits in a bin's label
_RELIABLE_FLOAT_DIGITS = 15  # a float preserves any decimal number with this many significant digits
_MAX_FLOAT_DIGITS = 17  # enough to distinguish any two floats
_EXACT_DIGITS = 12  # the significant digits of an exact quantile


@dataclass(frozen=True)
class Histogram:
    """The noised counts of one column.

    Attributes:
        counts: the count of each bin, by its label.
        quantiles: each quantile as a formatted number or date, keyed by its share, such as "0.5". A withheld quantile
            is None. The mapping is empty if all quantiles are withheld.
        count_intervals, quantile_intervals: the 95 % intervals, which cover noise and binning.
        withheld: why each withheld quantile is withheld, with the keys of `quantiles`.
    """

    counts: Mapping[str, float]
    quantiles: Mapping[str, str | None]
    count_intervals: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    quantile_intervals: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    withheld: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Counting:
    """A statistics study, with the schema and the noise level that are needed to interpret its counts.

    Attributes:
        settings: the settings of the statistics study itself.
        table: the schema of the federation that the study describes.
        error: the standard deviation of the noise in each count if all clients answer, derived from the settings.
        withheld: for each column whose summary is withheld, the reason.
    """

    settings: FederationSettings
    table: Table
    guarantee: Guarantee | None
    error: float
    withheld: Mapping[str, str] = field(default_factory=dict)

    @property
    def threshold(self) -> float:
        """The noised count above which the name of a learned level may be shown."""
        if self.guarantee is None:
            return -math.inf
        # A level with exactly `MIN_PERSONS` persons passes with probability δ / columns; see the module's docstring.
        delta_per_column = self.guarantee.delta / len(self.table.columns)
        z_score = NormalDist().inv_cdf(1 - delta_per_column)
        return MIN_PERSONS + self.error * z_score

    @cached_property
    def learner(self) -> HistogramLearner:
        """The study's learner."""
        return choose_learner(study_of(self.settings))

    @property
    def is_exact(self) -> bool:
        """Whether every statistic equals the value that the pooled rows would give."""
        return isinstance(self.learner, ExactStatisticsLearner)

    def summarise(self, state: State, members: list[int]) -> dict[str, NumberSummary]:
        """Return the learner's summaries of the groups at the indices `members`, except those that are withheld."""
        summaries = self.learner.summarise(state, members)
        for name, reason in self.withheld.items():
            sd = None if summaries[name].sd is None else reason
            summaries[name] = NumberSummary(reason, dict.fromkeys(QUANTILES, reason), sd=sd)
        return summaries

    def threshold_of(self, name: str) -> float | None:
        """Return `threshold` if the column's levels were learned from data, and otherwise None."""
        if name in self.table.learned:
            return self.threshold
        return None


def plan_statistics_study(
    settings: FederationSettings,
    epsilon: float,
    baseline: Baseline | None = None,
    *,
    per_site: bool = False,
    only_counts: bool = False,
    bounds_scales: bool = False,
) -> Counting:
    """Return the statistics study for the federation of `settings`, at this ε and the federation's δ.

    It has the federation's clients, quorum and secure aggregation, and none of its settings for training. The
    statistics of a federation without privacy are exact, whatever `epsilon` is.

    Args:
        baseline: replaces the federation's `table.baseline`.
        per_site: publish each site's own figures too. Such a study has no secure aggregation.
        only_counts: count the eligible rows, and describe no column.
        bounds_scales: under privacy, take a short scale's `plausible` limits as its range.

    Raises:
        SettingsError: there is no [table], or the federation's privacy mechanism does not add noise to sums once per
            round.
    """
    table = settings.table
    guarantee = settings.guarantee
    if table is None:
        raise SettingsError(settings.name, ["table: is missing: statistics are computed for the columns that it lists"])
    if guarantee is not None and not guarantee.noises_sums:
        problem = 'expected unit = "example", and a mechanism that adds noise once per round, not at every step'
        raise SettingsError(settings.name, [f"privacy: {problem}"])

    content = json.loads(settings.to_bytes())
    _remove_training_settings(content)
    if guarantee is not None:
        # Sums ignore `clip_norm` and `debias`. Reset them, so that the training's values do not enter the study's name.
        content["privacy"] |= {"epsilon": epsilon, "clip_norm": 1.0, "debias": "exact"}

    model = "counts" if only_counts else "statistics"
    _set_statistics_model(content["table"], model, baseline)
    if per_site:
        _enable_per_site_results(content)
    _remove_learned_ranges(content["table"], table.learned)
    fill_methods(content)
    if bounds_scales and guarantee is not None and not only_counts:
        content["table"]["columns"] = bound_short_scales(content["table"]["columns"])
    if guarantee is None and not only_counts:
        content["table"] = add_missing_levels(content["table"])
        table = _with_levels(table, content["table"]["columns"])
    _remove_labels(content["table"])

    content["name"] = _name_study(settings.name, content)
    derived = validate(FederationSettings, content, settings.name)
    return Counting(derived, table, derived.guarantee, count_error(derived))


def _remove_training_settings(content: dict[str, Any]) -> None:
    """Remove the settings that only training needs, and ask for a single round."""
    for section in ("train", "strategy", "stop", "metrics"):
        del content[section]
    content["rounds"] = 1
    content["round"] = {name: content["round"][name] for name in ("quorum", "deadline")}


def _set_statistics_model(table: dict[str, Any], model: str, baseline: Baseline | None) -> None:
    """Change the model in the content of a `[table]`, and drop the former model's options."""
    table["model"] = model
    for name in ("validation", "per_site", "pairs", "site_effects", "rescale"):
        table.pop(name, None)
    if baseline is not None:
        table["baseline"] = baseline.model_dump()


def _enable_per_site_results(content: dict[str, Any]) -> None:
    """Ask for each site's own figures. The parent must read each site's sum, so secure aggregation is turned off."""
    content["table"]["per_site"] = True
    content["secure_aggregation"] = None
    content["client"] = [entry | {"key": None} for entry in content["client"]]


def _remove_learned_ranges(table: dict[str, Any], learned_columns: Iterable[str]) -> None:
    """Remove the ranges that were read from private data, because the published bins would reveal them."""
    for name in learned_columns:
        table["columns"][name].pop("range", None)


def _name_study(federation: str, content: Mapping[str, Any]) -> str:
    """Return a name that ends in a digest of the settings.

    Different settings need different names, because clients bind each name to its settings.
    """
    digest = sha256(json.dumps(content, sort_keys=True).encode())[:8]
    return f"{federation[:_MAX_NAME_PREFIX]}-counts-{digest}"


def _with_levels(table: Table, column_settings: Mapping[str, Any]) -> Table:
    """Copy the levels of `column_settings` into `table`, which keeps its labels and column order."""
    columns = dict(table.columns)
    for name, column in table.columns.items():
        if isinstance(column, Category):
            columns[name] = column.model_copy(update={"levels": tuple(column_settings[name]["levels"])})
    return table.model_copy(update={"columns": columns})


def _remove_labels(table: dict[str, Any]) -> None:
    """Remove `noun`, `label` and `main_input`, so that changing them does not start, and charge for, a new study."""
    table.pop("noun", None)
    for section in (*table["columns"].values(), table.get("glm") or {}, table.get("survival") or {}):
        section.pop("label", None)
        section.pop("main_input", None)


def count_error(settings: FederationSettings) -> float:
    """Return the sd of the noise in each count of a statistics study, if all clients answer."""
    study = study_of(settings)
    if study.table.model == "counts":  # such a study spends its whole budget on counting the rows
        return study.noise_sd
    learner = choose_learner(study)
    counting_round = learner.plan[-1]  # any earlier rounds place the bins
    # `count_scale` converts the noise in that round's total to the noise in one count.
    return learner.count_scale * learner.study.noise_at(counting_round.share)


def read_histograms(study: Counting, counts: State) -> dict[str, Histogram]:
    """Return each column's histogram.

    Args:
        study: the statistics study.
        counts: the tensors of its final model.
    """
    columns = study.learner.histograms(counts)
    shown_edges = study.learner.shown_edges(counts)  # the displayed bins may be coarser than the counted ones
    all_groups = list(range(len(study.learner.groups)))
    summaries = study.summarise(counts, all_groups)

    by_name = {}
    for name, (edges, column_counts) in columns.items():
        column = study.table.columns[name]
        if isinstance(column, Category):
            by_label = _level_counts(column, column_counts, study.threshold_of(name), study.error)
            quantiles_only = Histogram(counts={}, quantiles={})
        else:
            merged_counts, sds = _merge_bins(edges, column_counts, shown_edges[name], study.error)
            by_label = _bin_counts(column, shown_edges[name], merged_counts, sds)
            digits = _EXACT_DIGITS if study.is_exact else _digits_to_distinguish(edges)
            quantiles_only = _make_histogram_of_quantiles(column, summaries[name], digits)
        values = {label: count.value for label, count in by_label.items()}
        intervals = {label: count.within(minimum=0).ends for label, count in by_label.items()}
        by_name[name] = replace(quantiles_only, counts=values, count_intervals=intervals)
    return by_name


def _merge_bins(edges: Floats, counts: Floats, shown_edges: Floats, sd: float) -> tuple[Floats, Floats]:
    """Merge a numeric column's bins into the coarser `shown_edges`. Return the counts and their noise sds."""
    bin_below_edges = 0
    bin_of_each_edge = np.searchsorted(shown_edges, edges, "right")  # a fine bin goes where its lower edge falls
    bin_of_missing = len(shown_edges) + 1
    coarse_bin_of_fine_bin = np.concatenate([[bin_below_edges], bin_of_each_edge, [bin_of_missing]])
    merged_counts = np.bincount(coarse_bin_of_fine_bin, weights=counts).astype(np.float64)
    fine_bins_per_coarse_bin = np.bincount(coarse_bin_of_fine_bin)
    return merged_counts, sd * np.sqrt(fine_bins_per_coarse_bin)


def _bin_counts(column: Numeric | Date, edges: Floats, counts: Floats, sds: Floats) -> dict[str, Estimate]:
    digits = _digits_to_distinguish(edges)
    texts = [_format_value(column, digits, edge) for edge in edges]
    inner_labels = [f"{low} to {high}" for low, high in pairwise(texts)]
    labels = [f"below {texts[0]}", *inner_labels, f"{texts[-1]} and above", "missing"]
    return dict(zip(labels, map(estimate_from_sd, counts.tolist(), sds.tolist(), strict=True), strict=True))


def _make_histogram_of_quantiles(column: Numeric | Date, summary: NumberSummary, digits: int) -> Histogram:
    """Return a histogram that has only the quantiles."""
    format_value = partial(_format_value, column, digits)
    quantiles: dict[str, str | None] = {}
    intervals = {}
    withheld = {}
    for share, figure in summary.quantiles.items():
        label = f"{share:g}"
        if isinstance(figure, str):  # the reason why it is withheld
            quantiles[label] = None
            withheld[label] = figure
        else:
            low, high = figure.ends
            quantiles[label] = format_value(figure.value)
            intervals[label] = (format_value(low), format_value(high))
    if not intervals:  # all are withheld
        quantiles = {}
    return Histogram(counts={}, quantiles=quantiles, quantile_intervals=intervals, withheld=withheld)


def _level_counts(column: Category, counts: Floats, threshold: float | None, sd: float) -> dict[str, Estimate]:
    """Return the counts by level. Levels below the threshold are merged with the unlisted values, as "other"."""
    by_level = zip(column.levels, counts.tolist(), strict=False)  # omits the last count, of unlisted values
    named_counts = {level: count for level, count in by_level if threshold is None or count > threshold}
    other_label = "other"
    while other_label in named_counts:  # a level may have this name, too
        other_label = f"({other_label})"
    other_rows = float(counts.sum()) - sum(named_counts.values())
    num_merged_counts = len(counts) - len(named_counts)
    others = estimate_from_sd(other_rows, sd * math.sqrt(num_merged_counts))
    return {level: estimate_from_sd(count, sd) for level, count in named_counts.items()} | {other_label: others}


def apply_private_ranges(study: Counting, counts: State) -> Table:
    """Replace the ranges and levels that were learned from raw data by private estimates from the noised counts.

    A column with too few rows for the noise is left unchanged, and stays in `learned`. Without differential privacy,
    the whole table is returned unchanged. The arguments are those of `read_histograms`.
    """
    if study.guarantee is None:
        return study.table
    columns = dict(study.table.columns)
    by_column = study.learner.histograms(counts)
    still_learned = []
    for name in study.table.learned:
        criterion = study.table.include.get(name)
        if criterion is not None and criterion.one_of:  # an inclusion criterion already makes these levels public
            update = {"levels": tuple(dict.fromkeys(criterion.one_of))}
        else:
            edges, column_counts = by_column[name]
            update = _derive_column_settings(columns[name], edges, column_counts, study.error, study.threshold)
        if update:
            columns[name] = columns[name].model_copy(update=update)
        else:
            still_learned.append(name)
    return study.table.model_copy(update={"columns": columns, "learned": tuple(still_learned)})


def estimate_ranges(study: Counting, counts: State) -> dict[str, tuple[Any, Any]]:
    """Return the range of each number and date whose counts stand out of the noise."""
    ranges = {}
    for name, (edges, column_counts) in study.learner.histograms(counts).items():
        settings = _derive_column_settings(
            study.table.columns[name], edges, column_counts, study.error, study.threshold
        )
        if "range" in settings:
            ranges[name] = settings["range"]
    return ranges


def _derive_column_settings(
    column: Numeric | Category | Date, edges: Floats, counts: Floats, sd: float, threshold: float
) -> dict[str, Any]:
    """Return the setting `levels` or `range` as estimated from a column's counts; {} if noise could explain them."""
    if isinstance(column, Category):
        by_level = zip(column.levels, counts, strict=False)  # omits the last count, of unlisted values
        levels = tuple(level for level, count in by_level if count > threshold)
        if column.reference is not None and column.reference not in levels:
            return {}  # the column must list its reference level, which these counts cannot confirm
        return {"levels": levels} if levels else {}
    edge_indices = _find_occupied_edges(counts, sd)
    if edge_indices is None:
        return {}
    low_index, high_index = edge_indices
    low = edges[low_index].item()
    high = edges[high_index].item()
    if is_hidden(low, high):  # such a range would clip every value to 0
        return {}
    ends: tuple[date, date] | tuple[float, float]
    if isinstance(column, Date):
        ends = (date.fromordinal(int(low)), date.fromordinal(int(high)))
    else:
        ends = (low, high)
    if column.missing not in (None, "column"):  # keep an agreed substitute for missing values
        return {"range": ends}
    # With missing = "column", the model gets an extra input that marks the missing values.
    missing_count = counts[-1]
    has_missing_values = missing_count > threshold  # the same test as for the name of a level
    return {"range": ends, "missing": "column" if has_missing_values else None}


def _find_occupied_edges(counts: Floats, sd: float) -> tuple[int, int] | None:
    """Return the indices of the two edges that enclose the occupied bins.

    Earlier rounds have already placed the bins where the rows are, so only clearly empty outer bins are left out.
    Returns None if noise could explain all the counts.
    """
    below_first_edge = counts[0]
    inner = counts[1:-2]
    from_last_edge = counts[-2]  # the count after it is for missing values
    bin_threshold = _SIGNIFICANT_SDS * sd
    total_threshold = bin_threshold * math.sqrt(len(inner))
    could_total_be_noise = inner.sum() < total_threshold
    could_each_bin_be_noise = inner.max() < bin_threshold
    if could_total_be_noise and could_each_bin_be_noise:
        return None
    # From each end, drop the bins whose running total could be noise, but no more than 2 % of the rows.
    two_percent_of_rows = inner.sum() / 50
    negligible = min(_EDGE_SDS * sd, two_percent_of_rows)
    rows_up_to = np.cumsum(inner) + below_first_edge
    rows_from_end = np.cumsum(inner[::-1]) + from_last_edge
    first = int(np.argmax(rows_up_to > negligible))  # argmax finds the first True
    dropped_at_end = int(np.argmax(rows_from_end > negligible))
    last = len(inner) - dropped_at_end
    if first < last:
        return first, last
    return 0, len(inner)  # no bin would be left, so keep them all


def _digits_to_distinguish(edges: Floats) -> int:
    """Return how many significant digits tell all edges apart, at least four."""
    for digits in range(_MIN_EDGE_DIGITS, _MAX_FLOAT_DIGITS):
        texts = {f"{edge:.{digits}g}" for edge in edges}
        if len(texts) == len(edges):
            return digits
    return _MAX_FLOAT_DIGITS


def _format_value(column: Numeric | Date, digits: int, value: float) -> str:
    if isinstance(column, Date):
        return date.fromordinal(int(np.clip(value, 1, date.max.toordinal()))).isoformat()
    rounded = float(f"{value:.{digits}g}")
    if digits > _RELIABLE_FLOAT_DIGITS:
        return repr(rounded).removesuffix(".0")  # the shortest text that identifies the float
    return f"{rounded:.{_RELIABLE_FLOAT_DIGITS}g}"  # gives "12350", where four digits alone would give "1.235e+04"
