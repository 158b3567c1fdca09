"""The baseline table ("Table 1") of a statistics study: post-processing of its sums.

Every figure has a 95 % interval for its exact value on the same rows, which includes the privacy noise and the binning.
That is not sampling error.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np

from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.statistics.baseline_cells import describe_counting
from fedbucket.learners.statistics.consistency import (
    Count,
    estimate_count,
    find_threshold,
    reconcile_counts,
    reconcile_sizes,
)
from fedbucket.learners.statistics.counter import Histograms
from fedbucket.learners.statistics.estimates import Counting
from fedbucket.learners.statistics.summaries import Figure, NumberSummary, count_rows
from fedbucket.learners.sums.learner import State
from fedbucket.protocol.settings import Category, Date

_QUARTILES = {"lower quartile": 0.25, "median": 0.5, "upper quartile": 0.75}


@dataclass(frozen=True)
class _Group:
    """What was released of a set of rows. `noise` is the standard deviation in each count."""

    histograms: Histograms
    numbers: dict[str, NumberSummary]
    noise: float

    @cached_property
    def size(self) -> Estimate:
        return count_rows([counts for _, counts in self.histograms.values()], self.noise)


def baseline_table(study: Counting, state: State, sites: Mapping[str, State] | None = None) -> dict[str, Any]:
    """Return the table as JSON content: `groups`, of which the first is all rows, and `lines` with a cell for each.

    A cell has a `value`, its interval from `low` to `high`, and `noise`: a standard error such that value ± 1.96 ×
    noise contains the interval. A withheld cell is empty, and the line's `withheld` has the reason in its place.

    Args:
        sites: their states, for a table whose groups are those of each site. The total decides which levels are named.
    """
    table = study.table
    everybody = study.learner.histograms(state)
    parts = [_read_groups(study, each, everybody) for each in ([state] if sites is None else sites.values())]
    names = list(parts[0])
    if sites is not None:
        names = [site if name == "all" else f"{site}, {name}" for site in sites for name in names]
    own = study.learner.study.table
    by = own.baseline.by if own.baseline else None
    levels = {
        name: _level_bins(study, name, everybody) if isinstance(column, Category) else {"": [-1]}
        for name, column in table.columns.items()
    }
    threshold = find_threshold(len(names) * sum(map(len, levels.values())))
    residual = _find_residual(study, by, levels[by]) if by else None
    sets = [list(part.values()) for part in parts]
    sizes = [reconcile_sizes([group.size for group in groups], residual, threshold) for groups in sets]
    lines = [_line("", "count", list(chain(*sizes)))]
    for name, column in table.columns.items():
        if not isinstance(column, Category):
            lines += _describe_numbers(name, isinstance(column, Date), list(chain(*sets)))
        if name != by:
            counts = [
                _count_levels(study, name, levels[name], *each, threshold) for each in zip(sets, sizes, strict=True)
            ]
            for place, level in enumerate(levels[name]):
                lines.append(_describe_count(name, level, [count for part in counts for count in part[place]]))
    return {
        "by": by,
        "unit": "persons" if study.settings.protects_persons else "rows",
        "counting": describe_counting(study.settings),
        "measured_means": own.baseline is not None or study.is_exact,
        "exact": study.is_exact,
        "all_rows": not own.holds_out_rows,
        "consistent": True,
        "groups": names,
        "lines": lines,
    }


def _read_groups(study: Counting, state: State, everybody: Histograms) -> dict[str, _Group]:
    learner = study.learner
    baseline = study.learner.study.table.baseline
    members = {"all": list(range(len(learner.groups)))}
    if baseline is not None and baseline.by is not None:
        for level, bins in _level_bins(study, baseline.by, everybody).items():
            members[f"{baseline.by}: {level}"] = [index for index, each in enumerate(learner.groups) if each in bins]
    return {
        name: _Group(learner.histograms(state, own), learner.summarise(state, own), learner.noise_sd(state, own))
        for name, own in members.items()
        if own
    }


def _level_bins(study: Counting, name: str, everybody: Histograms) -> dict[str, list[int]]:
    """Return the bins of each line of a category. A learned level below the threshold is not named."""
    table = study.table
    counts = everybody[name][1]
    threshold = study.threshold_of(name)
    column = table.columns[name]
    assert isinstance(column, Category), "only a category has levels"
    possible = study.learner.study.table.possible_levels(name)
    named = [index for index in table.included_levels(name) if threshold is None or counts[index] > threshold]
    bins = {column.levels[index] or "(missing)": [index] for index in named}
    rest = "(other)" if "(missing)" in bins else "(other or missing)"
    while rest in bins:
        rest = f"({rest})"
    others = [index for index in possible if index not in named]
    return bins | ({rest: others} if others else {})


def _find_residual(study: Counting, name: str, levels: Mapping[str, list[int]]) -> int | None:
    """Return the place of the line for unlisted texts, unless it also holds levels that are too rare to be named."""
    column = study.table.columns[name]
    assert isinstance(column, Category), "only a category has levels"
    return next((place for place, bins in enumerate(levels.values()) if bins == [len(column.levels)]), None)


def _count_levels(
    study: Counting,
    name: str,
    levels: Mapping[str, list[int]],
    groups: list[_Group],
    sizes: list[Estimate],
    threshold: float,
) -> list[list[Count]]:
    """Return a column's consistent counts by level and group. A number has two levels: missing, and all others."""
    bins = list(levels.values())
    if isinstance(study.table.columns[name], Category):
        residual = _find_residual(study, name, levels)
    else:
        residual = 0
        bins.append(list(range(len(groups[0].histograms[name][1]) - 1)))
    counts = [[estimate_count(each.histograms[name][1], own, each.noise, each.size) for each in groups] for own in bins]
    return reconcile_counts(counts, sizes, residual, threshold)


def _describe_count(name: str, level: str, counts: Sequence[Count]) -> dict[str, Any]:
    line = _line(name, "count" if level else "missing", [count.rows for count in counts], level=level)
    for cell, count in zip(line["cells"], counts, strict=True):
        if count.share is not None:
            cell |= _share_fields("share", count.share if count.share.error else count.share.within(0, 1))
    return line


def _describe_numbers(name: str, is_date: bool, groups: list[_Group]) -> Iterator[dict[str, Any]]:
    summaries = [each.numbers[name] for each in groups]
    line = _line(name, "mean", [each.mean for each in summaries], is_date)
    for cell, summary in zip(line["cells"], summaries, strict=True):
        clipped = summary.clipped
        if clipped is not None:
            low, high = (_format_day(end) if is_date else end for end in (clipped.low, clipped.high))
            cell |= {"clipped_low": low, "clipped_high": high} | _share_fields("outside", clipped.outside)
    yield line
    sds = [each.sd for each in summaries if each.sd is not None]
    if sds:
        yield _line(name, "standard deviation", sds)
    if sds:
        width = None
    else:
        width = float(np.diff(groups[0].histograms[name][0]).max(initial=0.0))
    for statistic, share in _QUARTILES.items():
        yield _line(name, statistic, [each.quantiles[share] for each in summaries], is_date, bin_width=width)


def _share_fields(name: str, share: Estimate) -> dict[str, float | None]:
    return {name: share.value, f"{name}_noise": share.error, f"{name}_low": share.low, f"{name}_high": share.high}


def _line(
    column: str,
    statistic: str,
    figures: Sequence[Figure],
    is_date: bool = False,
    level: str = "",
    bin_width: float | None = None,
) -> dict[str, Any]:
    """Return one line. The noise of a date is in days, and `bin_width` is that of the widest bin."""
    return {
        "column": column,
        "statistic": statistic,
        "level": level,
        "bin_width": bin_width,
        "cells": [_cell(each, is_date) if isinstance(each, Estimate) else {} for each in figures],
        "withheld": [None if isinstance(each, Estimate) else each for each in figures],
    }


def _cell(estimate: Estimate, is_date: bool) -> dict[str, Any]:
    value, low, high = (_format_day(each) if is_date else each for each in (estimate.value, *estimate.ends))
    return {"value": value, "noise": estimate.error, "low": low, "high": high}


def _format_day(day: float) -> str:
    """Return the date on which a time in ordinal days falls."""
    return date.fromordinal(math.floor(min(max(day + 1e-3, 1), date.max.toordinal()))).isoformat()
