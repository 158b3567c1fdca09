"""Complete a scale that lists only its *anchors*: the labelled points, such as "1 = left; 10 = right"."""

import re
from dataclasses import replace
from itertools import pairwise

from fedbucket.tables.dictionaries.entries import Entry
from fedbucket.tables.dictionaries.typed_values import Limits, list_integers, means_no_value
from fedbucket.tables.schema.levels import find_event

NEEDS_LIMITS = "may be a scale that lists only its labelled points: give its limits, or else the type category"
_MAX_ANCHORS = 3  # both ends and the middle


def complete_scale(entry: Entry, limits: Limits) -> Entry:
    """Return a category with all points within its limits, if it is a scale. A very long scale becomes a number."""
    low, high = limits
    anchors = _list_anchors(entry)
    if low is None or high is None or not anchors:
        return entry
    inner_anchors = [anchor for anchor in anchors if low <= anchor <= high]
    if not inner_anchors or not (entry.is_ordered or _are_apart(entry, inner_anchors)):
        return entry  # the codes of an unordered category may have gaps
    points = list_integers(limits)
    if not points:
        return _as_number(entry, inner_anchors, limits) if has_only_anchors(entry) else entry
    if set(points) <= set(entry.levels):
        return entry
    return replace(entry, levels=tuple(dict.fromkeys([*points, *entry.levels])))


def has_only_anchors(entry: Entry) -> bool:
    """Return whether a category's few codes look like the anchors of a scale."""
    anchors = _list_anchors(entry)
    return len(anchors) <= _MAX_ANCHORS and _are_apart(entry, anchors)


def _list_anchors(entry: Entry) -> list[int]:
    """Return the sorted codes of the answers; empty unless all are labelled integers."""
    answers = [level for level in entry.levels if not means_no_value(entry.level_labels.get(level, level))]
    if not all(re.fullmatch(r"0|-?[1-9]\d{0,8}", level) and entry.level_labels.get(level) for level in answers):
        return []
    return sorted(map(int, answers))


def _are_apart(entry: Entry, anchors: list[int]) -> bool:
    """Return whether no two codes are neighbours. Codes such as "1 = yes; 5 = no" are no scale."""
    if len(anchors) < 2 or find_event([entry.level_labels[str(anchor)] for anchor in anchors]):
        return False
    return all(second - first > 1 for first, second in pairwise(anchors))


def _as_number(entry: Entry, anchors: list[int], limits: Limits) -> Entry:
    entry = entry.without_levels([level for level in entry.levels if level not in map(str, anchors)])
    minimum, maximum = limits
    return replace(entry, kind="number", levels=(), is_ordered=False, minimum=minimum, maximum=maximum)
