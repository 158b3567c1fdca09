"""Tell a scale's points from its other codes, by what its dictionary lists.

A scale may list only its *anchors*: the labelled points, such as "1 = left; 10 = right".
"""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise

from fedbucket.tables.dictionaries.entries import Entry
from fedbucket.tables.dictionaries.typed_values import Limits, list_integers
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.formats.value_labels import may_mean_no_answer
from fedbucket.tables.rows.labelled_numbers import may_be_answer, states_amount
from fedbucket.tables.schema.levels import find_event
from fedbucket.tables.schema.non_answers import means_no_value

NEEDS_LIMITS = "may be a scale that lists only its labelled points: give its limits, or else the type category"
_MAX_ANCHORS = 3  # both ends and the middle
_MIN_POINTS = 3  # of an unbroken scale
_FIRST_USUAL_CODE = 7  # surveys number their missing answers from here on, or below 0


def complete_scale(entry: Entry, limits: Limits) -> Entry:
    """Return a category with all points within its limits, if it is a scale. A very long scale becomes a number."""
    low, high = limits
    if limits != (None, None):
        entry = replace(entry, non_scores=tuple(list_non_scores(_label_levels(entry), limits)))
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


def find_non_scores(entry: Entry) -> list[str]:
    """Return the levels of a category that are no scores if it is read as a scale."""
    codes = {*entry.non_scores, *list_non_scores(_label_levels(entry), (None, None))}
    return [level for level in entry.levels if level in codes]


def _label_levels(entry: Entry) -> dict[str, str]:
    return {level: entry.level_labels.get(level, "") for level in entry.levels}


def list_non_scores(labels: Mapping[str, str], limits: Limits) -> list[str]:
    """Return the codes that lie outside the limits, or apart from an otherwise unbroken scale.

    A code whose label states it as an amount, as 90 = "90 or older" does, is always a score.

    Args:
        labels: the listed codes, each with its label or "".
    """
    low = -math.inf if limits[0] is None else limits[0]
    high = math.inf if limits[1] is None else limits[1]
    numbers = {code: parse_number(code) for code in labels}
    inside = [number for number in numbers.values() if low <= number <= high]
    apart = _list_apart(sorted(set(inside)), limits)
    return [
        code
        for code, number in numbers.items()
        if (number < low or number > high or number in apart) and not states_amount(number, labels[code])
    ]


def _list_apart(codes: Sequence[float], limits: Limits) -> set[float]:
    """Return the codes beside an unbroken scale; empty if the sorted `codes` have no such scale."""
    if not all(code.is_integer() for code in codes):
        return set()
    scale = _find_scale(codes)
    others = set(codes) - set(scale)
    if limits[0] is not None and limits[0] < 0:  # a scale around 0 may skip that point
        others -= {-code for code in scale}
    if len(scale) >= _MIN_POINTS:
        return others
    # Within limits, two codes may be anchors. Without any, 1, 2, 4 and 8 may be doses.
    is_flag = limits == (None, None) and scale in ([0, 1], [1, 2])
    return others if is_flag and all(code < 0 or code >= _FIRST_USUAL_CODE for code in others) else set()


def list_doubtful_points(entry: Entry) -> dict[str, str]:
    """Return the labelled codes of a number that neither state their amount nor belong to a labelled scale."""
    numbers = {code: parse_number(code) for code, label in entry.level_labels.items() if label}
    scale = _find_scale(sorted(set(numbers.values())))
    points = set(scale) if len(scale) >= _MIN_POINTS else set()
    low = entry.minimum
    high = entry.maximum
    if low is not None and high is not None and {low, high} <= set(numbers.values()):
        points |= {low, high, math.floor((low + high) / 2), math.ceil((low + high) / 2)}
    doubtful = {}
    for code, number in numbers.items():
        label = entry.level_labels[code]
        is_point = number in points and not may_mean_no_answer(label)
        if not is_point and not states_amount(number, label):
            doubtful[code] = label
    return doubtful


def _find_scale(codes: Sequence[float]) -> list[float]:
    """Return the longest run of evenly spaced codes that includes the first one from 0 on. `codes` are sorted."""
    first = next((index for index, code in enumerate(codes) if code >= 0), len(codes))
    runs: list[list[float]] = [[]]
    for start in (first - 1, first):  # the step to the first code, or from it
        if 0 <= start < len(codes) - 1:
            runs.append(_extend_run(codes, start))
    return max(reversed(runs), key=len)


def _extend_run(codes: Sequence[float], start: int) -> list[float]:
    step = codes[start + 1] - codes[start]
    low = start
    high = start + 1
    while low > 0 and codes[low] - codes[low - 1] == step:
        low -= 1
    while high + 1 < len(codes) and codes[high + 1] - codes[high] == step:
        high += 1
    return list(codes[low : high + 1])


def has_only_anchors(entry: Entry) -> bool:
    """Return whether a category's few codes look like the anchors of a scale."""
    codes = _list_anchors(entry)
    # -3 beside 3 is an anchor, although negative codes usually mark a missing answer.
    anchors = [code for code in codes if may_be_answer(code, entry.level_labels[str(code)]) or -code in codes]
    return any(_look_like_anchors(entry, candidates) for candidates in (codes, anchors))


def _look_like_anchors(entry: Entry, anchors: list[int]) -> bool:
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
    entry = entry.assume_missing([level for level in entry.levels if level not in map(str, anchors)])
    minimum, maximum = limits
    return replace(entry, kind="number", levels=(), is_ordered=False, minimum=minimum, maximum=maximum)
