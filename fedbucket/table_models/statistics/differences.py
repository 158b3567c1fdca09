"""Standardised differences (Austin, 2009) between the two groups of a baseline table ("Table 1") without noise."""

import math

from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.table_models.statistics.baseline_cells import UNNAMED, BaselineTable

_ROUNDING_ERROR = 1e-12

Differences = dict[tuple[str, str, str], float | None]
"""Standardised differences (second group minus first), keyed by a line's column, statistic and level.

A difference is None if neither group varies, or if a group has no estimate.
"""


def find_compared_groups(baseline: BaselineTable) -> list[int]:
    """Return the indices of the two groups to compare; [] unless the table is exact and has two named groups."""
    # Group 0 is normally "all", the total of the others. A table by site has a site's name there, and is not compared.
    if not baseline.exact or baseline.by is None or baseline.groups[0] != "all":
        return []
    catch_all_suffixes = (*UNNAMED, "(missing)")  # `UNNAMED` has suffixes such as "(other)"
    indices = [
        index for index, name in enumerate(baseline.groups) if index > 0 and not name.endswith(catch_all_suffixes)
    ]
    return indices if len(indices) == 2 else []


def standardise_differences(baseline: BaselineTable) -> Differences:
    """Return (m₂ − m₁) / √((v₁ + v₂) / 2) for each mean and share, where m and v are a group's mean and variance."""
    indices = find_compared_groups(baseline)
    if not indices:
        return {}
    sd_lines = {line.column: line for line in baseline.lines if line.statistic == "standard deviation"}
    differences: Differences = {}
    for line in baseline.lines[1:]:  # the first line has the groups' sizes
        cells = [line.cells[index] for index in indices]
        if line.statistic == "mean":
            means = [cell.estimate.value for cell in cells if cell.estimate]
            sds = (sd_lines[line.column].cells[index].estimate for index in indices)
            variances = [sd.value**2 for sd in sds if sd]
        elif line.statistic in ("count", "missing"):
            means = [cell.share for cell in cells if cell.share is not None]
            variances = [_bernoulli_variance(share) for share in means]
        else:
            continue
        both_have_estimates = len(variances) == 2
        is_defined = both_have_estimates and sum(variances) > 0
        difference = None
        if is_defined:
            first_mean, second_mean = means
            pooled_sd = math.sqrt(sum(variances) / 2)
            difference = (second_mean - first_mean) / pooled_sd
        differences[line.column, line.statistic, line.level] = difference
    return differences


def _bernoulli_variance(share: float) -> float:
    if _ROUNDING_ERROR < share < 1 - _ROUNDING_ERROR:
        return share * (1 - share)
    return 0.0  # the share is 0 or 1, up to rounding error


def list_data(differences: Differences) -> list[DataTable]:
    """Return a list with the unrounded table of differences, or [] if there are no differences."""
    columns = ["column", "statistic", "level", "difference"]
    if not differences:
        return []
    return [DataTable("standardised-differences", columns, [[*key, value] for key, value in differences.items()])]
