"""The baseline table ("Table 1") of a statistics study: post-processing of its noised sums.

Every estimate has the standard deviation of its privacy noise, to first order. That is not sampling error.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from typing import Any, NamedTuple

import numpy as np

from fedbucket.exchange.settings import Category, Date
from fedbucket.learners.statistics.estimates import Counting
from fedbucket.learners.sum_learner import State
from fedbucket.tables.encoding import Floats

_SURE = 4.0  # standard deviations of noise that a denominator must exceed
_QUARTILES = {"lower quartile": 0.25, "median": 0.5, "upper quartile": 0.75}


class Estimate(NamedTuple):
    """A value, and the standard deviation of its noise."""

    value: float
    noise: float


@dataclass(frozen=True)
class _Group:
    """The released sums of a set of rows.

    Attributes:
        histograms: as `StatisticsLearner.histograms` returns them.
        sums: by numeric column, of the values scaled to −1…1; empty if means were not measured.
        noise: the standard deviation in each count and sum.
    """

    histograms: dict[str, tuple[Floats, Floats]]
    sums: dict[str, float]
    noise: float

    @property
    def size(self) -> Estimate:
        """The number of rows: the columns' totals, weighted by their inverse variances."""
        precision = sum(1 / len(counts) for _, counts in self.histograms.values())
        total = sum(float(counts.mean()) for _, counts in self.histograms.values())
        return Estimate(total / precision, self.noise / math.sqrt(precision))


def baseline_table(study: Counting, state: State) -> dict[str, Any]:
    """Return the table as JSON content: `groups`, of which the first is all rows, and `lines` with a cell for each."""
    table, groups = study.table, _read_groups(study, state)
    baseline = study.settings.table.baseline if study.settings.table else None
    sets, limits = list(groups.values()), study.learner.mean_limits(state)
    sizes = [each.size for each in sets]
    lines = [_line("", "count", list(sizes))]
    for name, column in table.columns.items():
        if not isinstance(column, Category):
            lines += _describe_numbers(name, isinstance(column, Date), sets, sizes, limits[name])
        elif baseline is None or name != baseline.by:
            for level, bins in _level_bins(study, name, sets[0]).items():
                lines += _describe_count(name, "count", level, bins, sets, sizes)
    return {
        "by": baseline.by if baseline else None,
        "unit": "persons" if study.settings.protects_persons else "rows",
        "measured_means": baseline is not None,
        "all_rows": bool(table.glm or table.survival),
        "groups": list(groups),
        "lines": lines,
    }


def _read_groups(study: Counting, state: State) -> dict[str, _Group]:
    learner, noise = study.learner, float(state["statistics.noise_sd"][0])
    baseline = learner.study.table.baseline
    if baseline is None:
        return {"all": _Group(learner.histograms(state), {}, noise)}

    def merge(members: list[int]) -> _Group:
        return _Group(*learner.group_sums(state, members), noise * math.sqrt(len(members) / len(learner.groups)))

    groups = {"all": merge(list(range(len(learner.groups))))}
    if baseline.by is not None:
        for level, bins in _level_bins(study, baseline.by, groups["all"]).items():
            if members := [index for index, each in enumerate(learner.groups) if each in bins]:
                groups[f"{baseline.by}: {level}"] = merge(members)
    return groups


def _level_bins(study: Counting, name: str, everybody: _Group) -> dict[str, list[int]]:
    """Return the bins of each line of a category. A learned level below the threshold is not named."""
    table, counts = study.table, everybody.histograms[name][1]
    column = table.columns[name]
    assert isinstance(column, Category), "only a category has levels"
    possible = table.possible_levels(name)
    named = [
        index for index in table.included_levels(name) if name not in table.learned or counts[index] > study.threshold
    ]
    bins = {column.levels[index] or "(missing)": [index] for index in named}
    rest = "(other)" if "(missing)" in bins else "(other or missing)"
    while rest in bins:
        rest = f"({rest})"
    others = [index for index in possible if index not in named]
    return bins | ({rest: others} if others else {})


def _describe_count(
    name: str, statistic: str, level: str, bins: list[int], groups: list[_Group], sizes: list[Estimate]
) -> Iterator[dict[str, Any]]:
    counts = [Estimate(float(each.histograms[name][1][bins].sum()), each.noise * len(bins) ** 0.5) for each in groups]
    line = _line(name, statistic, list(counts), level=level)
    for cell, count, size in zip(line["cells"], counts, sizes, strict=True):
        if _is_clear(size):
            share = min(max(count.value / size.value, 0.0), 1.0)
            cell |= {"share": share, "share_noise": math.hypot(count.noise, share * size.noise) / size.value}
    yield line


def _describe_numbers(
    name: str, is_date: bool, groups: list[_Group], sizes: list[Estimate], limits: tuple[float, float]
) -> Iterator[dict[str, Any]]:
    edges = groups[0].histograms[name][0]
    width = float(np.diff(edges).max(initial=0.0))
    if groups[0].sums:
        means = [_measured_mean(name, each, size, limits) for each, size in zip(groups, sizes, strict=True)]
        yield _line(name, "mean", means, is_date)
    else:
        yield _line(name, "mean", [_binned_mean(name, each) for each in groups], is_date, bin_width=width)
    for statistic, share in _QUARTILES.items():
        yield _line(name, statistic, [_quantile(name, each, share) for each in groups], is_date, bin_width=width)
    yield from _describe_count(name, "missing", "", [-1], groups, sizes)


def _measured_mean(name: str, group: _Group, size: Estimate, limits: tuple[float, float]) -> Estimate | None:
    present = Estimate(size.value - float(group.histograms[name][1][-1]), math.hypot(size.noise, group.noise))
    if not _is_clear(present):
        return None
    (centre, radius), scaled = limits, min(max(group.sums[name] / present.value, -1.0), 1.0)
    return Estimate(centre + radius * scaled, radius * math.hypot(group.noise, scaled * present.noise) / present.value)


def _binned_mean(name: str, group: _Group) -> Estimate | None:
    """Return the mean if every value lay in the middle of its bin, or at the nearer end outside the bins."""
    edges, counts = group.histograms[name][0], group.histograms[name][1][:-1]
    if not _is_clear(Estimate(total := float(counts.sum()), group.noise * math.sqrt(len(counts)))):
        return None
    middles = np.concatenate([edges[:1], (edges[:-1] + edges[1:]) / 2, edges[-1:]])
    mean = float(np.clip(middles @ counts / total, edges[0], edges[-1]))
    return Estimate(mean, group.noise * float(np.linalg.norm(middles - mean)) / total)


def _quantile(name: str, group: _Group, share: float) -> Estimate | None:
    """Interpolate within a bin. The noise in the cumulative count is mapped through the same curve (Woodruff 1952)."""
    edges, counts = group.histograms[name][0], group.histograms[name][1][:-1]
    if not _is_clear(Estimate(total := float(counts.sum()), group.noise * math.sqrt(len(counts)))):
        return None
    below = np.maximum.accumulate(np.cumsum(counts[:-1]))
    lower_bins = int(np.searchsorted(below, share * total)) + 0.5
    spread = group.noise * math.sqrt((1 - share) ** 2 * lower_bins + share**2 * (len(counts) - lower_bins))
    low, value, high = np.interp(share * total + spread * np.array([-1, 0, 1]), below, edges).tolist()
    return Estimate(value, (high - low) / 2)


def _is_clear(count: Estimate) -> bool:
    return count.value > max(_SURE * count.noise, 0.5)


def _line(
    column: str,
    statistic: str,
    estimates: list[Estimate | None],
    is_date: bool = False,
    level: str = "",
    bin_width: float | None = None,
) -> dict[str, Any]:
    """Return one line. A cell is empty where noise hides the value. The noise of a date is in days."""
    cells = [
        {"value": _format_day(each.value) if is_date else each.value, "noise": each.noise} if each else {}
        for each in estimates
    ]
    return {"column": column, "statistic": statistic, "level": level, "bin_width": bin_width, "cells": cells}


def _format_day(day: float) -> str:
    return date.fromordinal(round(min(max(day, 1), date.max.toordinal()))).isoformat()
