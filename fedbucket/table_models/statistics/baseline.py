"""Compute the table of baseline characteristics ("Table 1") from the sums that a statistics study has released.

A *line* of the table is one statistic of one data column, such as the mean age. It has a cell for each *group* of rows:
all rows, and each level of the category `baseline.by`. An *unlisted* value is one that the category's levels omit.

Every figure has a 95 % interval for the exact value that the same rows would give. The interval covers privacy noise
and binning, but not sampling error.

Noised counts are made *consistent*: none is negative, a category's levels add up to their group's size, and the groups
add up to the total.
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
from fedbucket.protocol.settings import Category, Date, Table
from fedbucket.table_models.statistics.baseline_cells import MEAN, Cell, describe_counting
from fedbucket.table_models.statistics.clipped_means import name_mean
from fedbucket.table_models.statistics.consistency import (
    Count,
    estimate_count,
    find_threshold,
    reconcile_counts,
    reconcile_sizes,
)
from fedbucket.table_models.statistics.counter import Histograms
from fedbucket.table_models.statistics.estimates import Counting
from fedbucket.table_models.statistics.summaries import Figure, NumberSummary, count_rows
from fedbucket.table_models.sums.learner import State

_QUARTILES = {"lower quartile": 0.25, "median": 0.5, "upper quartile": 0.75}
_MISSING_BIN = -1  # the last bin of a numeric column
_MIDNIGHT_MARGIN = 1e-3  # in days; rounding error can put a date just before its midnight


@dataclass(frozen=True)
class _Group:
    """The released sums of a set of rows. `noise` is the standard deviation of the noise in each count."""

    histograms: Histograms
    numbers: dict[str, NumberSummary]
    noise: float

    @cached_property
    def size(self) -> Estimate:
        return count_rows([counts for _, counts in self.histograms.values()], self.noise)


def baseline_table(study: Counting, state: State, sites: Mapping[str, State] | None = None) -> dict[str, Any]:
    """Return the table as JSON content, with its `groups` and its `lines`. The first group is all rows.

    A cell has a `value`, its interval from `low` to `high`, and `noise`: a standard error such that value ± 1.96 ×
    noise contains the interval. A withheld cell is empty, and the line's list `withheld` has the reason at that index.

    Args:
        sites: each site's state, to show every site's groups separately. `state` still decides which levels get their
            own line.
    """
    overall = study.learner.histograms(state)
    # The table has one part for the whole study, or one per site. Every part has the same groups.
    states = [state] if sites is None else sites.values()
    parts = [_read_groups(study, part_state, overall) for part_state in states]
    names = list(parts[0])
    if sites is not None:
        names = _name_site_groups(list(sites), names)

    counted_table = _get_counted_table(study)
    by = counted_table.baseline.by if counted_table.baseline else None  # the column that defines the groups
    lines = _list_lines(study, [list(part.values()) for part in parts], overall, by)
    return {
        "by": by,
        "unit": "persons" if study.settings.protects_persons else "rows",
        "counting": describe_counting(study.settings),
        # With noise, means are measured only if the settings have a [table.baseline] section.
        "measured_means": counted_table.baseline is not None or study.is_exact,
        "exact": study.is_exact,
        "all_rows": not counted_table.holds_out_rows,
        "consistent": True,  # distinguishes this table from those stored before fedbucket 0.4.0
        "groups": names,
        "lines": lines,
    }


def _get_counted_table(study: Counting) -> Table:
    """Return the schema with which the sites counted their rows.

    A statistics study can be derived from another study, to describe its data. `study.table` is then the schema of that
    other study, whose options may differ.
    """
    return study.learner.study.table


def _name_site_groups(sites: Sequence[str], groups: Sequence[str]) -> list[str]:
    names = []
    for site in sites:
        for group in groups:
            names.append(site if group == "all" else f"{site}, {group}")
    return names


def _list_lines(
    study: Counting, parts: list[list[_Group]], overall: Histograms, by: str | None
) -> list[dict[str, Any]]:
    """Return the table's lines.

    Args:
        parts: one list for the whole study, or one list per site. A list starts with the total, followed by its groups.
            The counts are made consistent within each list.
    """
    all_groups = list(chain(*parts))
    levels = {}  # by column and label, the bins that each line counts
    for name, column in study.table.columns.items():
        if isinstance(column, Category):
            levels[name] = _level_bins(study, name, overall)
        else:
            # A numeric or date column has one line of counts, for its missing values. That line has an empty label.
            levels[name] = {"": [_MISSING_BIN]}
    num_levels = sum(len(column_levels) for column_levels in levels.values())
    # Noise gives even an empty level a count. A level is taken to have rows if a count's z-score exceeds this.
    presence_z_score = find_threshold(cells=len(all_groups) * num_levels)

    unlisted_group = _find_unlisted_line(study, by, levels[by]) if by else None
    sizes = []
    for groups in parts:
        sizes.append(reconcile_sizes([group.size for group in groups], unlisted_group, presence_z_score))
    lines = [_make_line("", "count", list(chain(*sizes)))]  # "": the group sizes belong to no column

    for name, column in study.table.columns.items():
        if not isinstance(column, Category):
            lines += _describe_numbers(_get_counted_table(study), name, all_groups)
        if name == by:  # its counts are the group sizes, which the first line shows
            continue
        counts = []  # by part, level and group
        for groups, group_sizes in zip(parts, sizes, strict=True):
            counts.append(_count_levels(study, name, levels[name], groups, group_sizes, presence_z_score))
        for index, level in enumerate(levels[name]):
            level_counts: list[Count] = []
            for part_counts in counts:
                level_counts += part_counts[index]
            lines.append(_describe_count(name, level, level_counts))
    return lines


def _read_groups(study: Counting, state: State, overall: Histograms) -> dict[str, _Group]:
    """Return the sums of all rows and of each level of `baseline.by`, keyed by the group's heading."""
    learner = study.learner
    baseline = _get_counted_table(study).baseline
    # The learner keeps separate sums for each bin of `baseline.by`, and `learner.groups` lists those bins. A heading
    # such as "all" or "(other)" pools several of these sums.
    indices_by_heading = {"all": list(range(len(learner.groups)))}
    if baseline is not None and baseline.by is not None:
        for level, bins in _level_bins(study, baseline.by, overall).items():
            indices_by_heading[f"{baseline.by}: {level}"] = [
                index for index, group in enumerate(learner.groups) if group in bins
            ]

    groups = {}
    for name, indices in indices_by_heading.items():
        if indices:
            groups[name] = _Group(
                histograms=learner.histograms(state, indices),
                numbers=study.summarise(state, indices),
                noise=learner.noise_sd(state, indices),
            )
    return groups


def _level_bins(study: Counting, name: str, overall: Histograms) -> dict[str, list[int]]:
    """Map each line's label to the bins of a category that it covers.

    A level whose name came from the data, and whose count is below the privacy threshold, goes into the "other" line.
    Such a name is listed only if enough persons have it, so showing it could reveal that one of them is present.
    """
    table = study.table
    counts = overall[name].counts
    threshold = study.threshold_of(name)  # None if every level may be named
    column = table.columns[name]
    assert isinstance(column, Category), "only a category has levels"
    possible = _get_counted_table(study).possible_levels(name)
    named_levels = table.included_levels(name)
    if threshold is not None:
        named_levels = [index for index in named_levels if counts[index] > threshold]
    bins = {column.levels[index] or "(missing)": [index] for index in named_levels}
    other_label = "(other)" if "(missing)" in bins else "(other or missing)"
    while other_label in bins:  # a level may have this name, too
        other_label = f"({other_label})"
    others = [index for index in possible if index not in named_levels]
    if others:
        bins[other_label] = others
    return bins


def _find_unlisted_line(study: Counting, name: str, levels: Mapping[str, list[int]]) -> int | None:
    """Return the index of the line that holds only unlisted values.

    Returns None if there is no such line, as when rare levels have been merged into it.
    """
    column = study.table.columns[name]
    assert isinstance(column, Category), "only a category has levels"
    for index, bins in enumerate(levels.values()):
        # The bin after the listed levels counts the unlisted values.
        if bins == [len(column.levels)]:
            return index
    return None


def _count_levels(
    study: Counting,
    name: str,
    levels: Mapping[str, list[int]],
    groups: list[_Group],
    sizes: list[Estimate],
    presence_z_score: float,
) -> list[list[Count]]:
    """Return a column's consistent counts by level and group. A numeric column has two levels: missing and present."""
    bins = list(levels.values())
    if isinstance(study.table.columns[name], Category):
        usually_empty_level = _find_unlisted_line(study, name, levels)
    else:
        usually_empty_level = 0  # the index of "missing", which is the only level in `bins` so far
        value_bins = len(groups[0].histograms[name].counts) - 1
        bins.append(list(range(value_bins)))  # the level "present": every bin except `_MISSING_BIN`

    counts = []
    for level_bins in bins:
        by_group = [
            estimate_count(group.histograms[name].counts, level_bins, group.noise, group.size) for group in groups
        ]
        counts.append(by_group)
    return reconcile_counts(counts, sizes, residual=usually_empty_level, threshold=presence_z_score)


def _describe_count(name: str, level: str, counts: Sequence[Count]) -> dict[str, Any]:
    """Return the line for one level of a category or, if `level` is empty, for a numeric column's missing values."""
    statistic = "count" if level else "missing"
    line = _make_line(name, statistic, [count.rows for count in counts], level=level)
    for cell, count in zip(line["cells"], counts, strict=True):
        if count.share is not None:  # None if the group is empty, or if noise hides its size
            share = count.share
            is_exact = not share.error  # the standard error comes only from privacy noise
            if is_exact:  # `reconcile_counts` has already clipped the noised shares
                share = share.within(0, 1)
            cell |= _share_fields("share", share)
    return line


def _describe_numbers(table: Table, name: str, groups: list[_Group]) -> Iterator[dict[str, Any]]:
    """Yield a numeric or date column's lines: its mean, its standard deviation if measured, and its quartiles."""
    is_date = isinstance(table.columns[name], Date)
    summaries = [group.numbers[name] for group in groups]
    line = _make_line(name, MEAN, [summary.mean for summary in summaries], is_date)
    for cell, summary in zip(line["cells"], summaries, strict=True):
        clipped = summary.clipped
        if clipped is not None:
            cell["clipped_low"] = _to_json_value(clipped.low, is_date)
            cell["clipped_high"] = _to_json_value(clipped.high, is_date)
            cell |= _share_fields("outside", clipped.outside)
    yield line | {"statistic": name_mean(table, name, map(Cell.model_validate, line["cells"]))}

    sds = [summary.sd for summary in summaries if summary.sd is not None]
    if sds:  # only a study without noise has standard deviations, and its quartiles are not read from bins
        yield _make_line(name, "standard deviation", sds)
        bin_width = None
    else:
        bin_width = float(np.diff(groups[0].histograms[name].edges).max(initial=0.0))
    for statistic, share in _QUARTILES.items():
        yield _make_line(
            name, statistic, [summary.quantiles[share] for summary in summaries], is_date, bin_width=bin_width
        )


def _share_fields(name: str, share: Estimate) -> dict[str, float | None]:
    return {name: share.value, f"{name}_noise": share.error, f"{name}_low": share.low, f"{name}_high": share.high}


def _make_line(
    column: str,
    statistic: str,
    figures: Sequence[Figure],
    is_date: bool = False,
    level: str = "",
    bin_width: float | None = None,
) -> dict[str, Any]:
    """Return one line as JSON content. A date's noise is in days, and `bin_width` is the widest bin's width."""
    return {
        "column": column,
        "statistic": statistic,
        "level": level,
        "bin_width": bin_width,
        "cells": [_make_cell(figure, is_date) for figure in figures],
        "withheld": [figure if isinstance(figure, str) else None for figure in figures],
    }


def _make_cell(figure: Figure, is_date: bool) -> dict[str, Any]:
    if isinstance(figure, str):  # withheld
        return {}
    low, high = figure.ends
    return {
        "value": _to_json_value(figure.value, is_date),
        "noise": figure.error,
        "low": _to_json_value(low, is_date),
        "high": _to_json_value(high, is_date),
    }


def _to_json_value(value: float, is_date: bool) -> float | str:
    """Return a number unchanged, or the ISO date on which a time in ordinal days falls."""
    if not is_date:
        return value
    day = min(max(value + _MIDNIGHT_MARGIN, date.min.toordinal()), date.max.toordinal())
    return date.fromordinal(math.floor(day)).isoformat()
